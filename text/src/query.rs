//! Parses the text of a keyword search.

use crate::tokenizer::{MAX_TOKEN_WIDTH, TokenKind, Tokenizer};
use atoll_proto::api::text::MatchMode;
use atoll_proto::internal::index::{Phrase, PhraseTerm};
use std::ops::Range;

/// Straight, English, German and French double quotes.
const QUOTES: [char; 6] = ['"', '“', '”', '„', '«', '»'];

/// The terms of a keyword search.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ParsedQuery {
    /// The terms that contribute to a score, sorted and distinct. A hit has at least one of them.
    pub terms: Vec<String>,
    /// The words and phrases that every hit has, sorted and distinct.
    pub required: Vec<Phrase>,
}

/// A token of a query, with the positions that it covers.
struct QueryToken {
    kind: TokenKind,
    term: String,
    span: Range<u32>,
}

impl ParsedQuery {
    pub(crate) fn parse(tokenizer: &Tokenizer, text: &str, mode: MatchMode) -> Self {
        let mut query = Self::default();
        let mut rest = text;
        while let Some([before, quoted, after]) = split_at_quotes(rest) {
            query.add_words(&tokenize(tokenizer, before), mode);
            query.add_phrase(&tokenize(tokenizer, quoted));
            rest = after;
        }
        query.add_words(&tokenize(tokenizer, rest), mode);

        // A query such as `IT` or `how-to` is ranked by its stop words.
        let mut tokens = tokenize(tokenizer, text);
        let has_words = tokens.iter().any(|token| matches!(token.kind, TokenKind::Word | TokenKind::Bigram));
        if query.required.is_empty() && !has_words {
            for token in tokens.iter_mut().filter(|token| token.kind == TokenKind::StopWord) {
                token.kind = TokenKind::Word;
            }
            query.add_words(&tokens, mode);
        }

        query.terms.sort_unstable();
        query.terms.dedup();
        query.required.sort_unstable();
        query.required.dedup();
        query
    }

    fn add_words(&mut self, tokens: &[QueryToken], mode: MatchMode) {
        let scored = tokens.iter().filter(|token| token.kind.is_scored());
        self.terms.extend(scored.map(|token| token.term.clone()));

        if mode == MatchMode::All {
            self.required.extend(tokens.iter().filter_map(|token| spellings(token, tokens)));
        }
    }

    fn add_phrase(&mut self, tokens: &[QueryToken]) {
        let Some(last) = tokens.last() else { return };
        self.add_words(tokens, MatchMode::Any);

        // A hit needs a score, even if it has only the minor terms of "to be or not to be" or "5V".
        let is_major =
            |token: &QueryToken| token.kind == TokenKind::Bigram || (token.kind.is_scored() && token.span.len() == 1);
        if !tokens.iter().any(is_major) {
            self.terms.extend(tokens.iter().map(|token| token.term.clone()));
        }

        self.required.push(phrase(tokens.iter(), &(0..last.span.end)));
    }
}

/// Returns the tokens of `text`, ordered by their end.
fn tokenize(tokenizer: &Tokenizer, text: &str) -> Vec<QueryToken> {
    let mut tokens = Vec::new();
    let mut end = 0;

    tokenizer.tokenize(text, |token| {
        end += u32::from(token.is_at_next_position);
        tokens.push(QueryToken { kind: token.kind, term: token.term.to_owned(), span: end - token.width..end });
    });

    tokens
}

/// Returns the ways in which a document can have a word: whole, in parts, or joined with one of its
/// neighbours in `tokens`. Returns `None` if the token is not a word that a search can require.
fn spellings(word: &QueryToken, tokens: &[QueryToken]) -> Option<Phrase> {
    match word.kind {
        TokenKind::Word => {}
        TokenKind::Bigram => return Some(Phrase(vec![PhraseTerm { start: 0, end: 1, term: word.term.clone() }])),
        TokenKind::StopWord | TokenKind::Character | TokenKind::Variant | TokenKind::MinorVariant => return None,
    }

    let first = tokens.partition_point(|token| token.span.end <= word.span.start);
    let nearby = tokens[first..].iter().take_while(|token| token.span.end < word.span.end + MAX_TOKEN_WIDTH);

    Some(phrase(nearby.filter(|token| token.span.start < word.span.end), &word.span))
}

/// Returns the graph of the tokens that overlap the positions in `span`.
fn phrase<'a>(tokens: impl Iterator<Item = &'a QueryToken>, span: &Range<u32>) -> Phrase {
    // Coordinators reject a phrase long before its positions saturate.
    let offset = |position: u32| u16::try_from(position.clamp(span.start, span.end) - span.start).unwrap_or(u16::MAX);

    let mut terms: Vec<PhraseTerm> = tokens
        .map(|token| PhraseTerm {
            start: offset(token.span.start),
            end: offset(token.span.end),
            term: token.term.clone(),
        })
        .filter(|term| term.start < term.end)
        .collect();
    terms.sort_unstable();
    terms.dedup();

    Phrase(terms)
}

/// Returns the text before, inside and after the first pair of quotes. A quote directly after a
/// digit, as in `24" screen`, does not start a phrase.
fn split_at_quotes(text: &str) -> Option<[&str; 3]> {
    let mut quotes = text.match_indices(QUOTES);
    let (open, quote) = quotes.find(|(offset, _)| !text[..*offset].ends_with(char::is_numeric))?;
    let (quoted, after) = text[open + quote.len()..].split_once(QUOTES)?;

    Some([&text[..open], quoted, after])
}
