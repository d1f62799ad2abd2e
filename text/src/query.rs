//! Parses the text of a keyword search.

use crate::tokenizer::{TokenKind, Tokenizer};
use atoll_proto::api::text::MatchMode;
use atoll_proto::internal::index::Phrase;

/// Straight, English and German double quotes.
const QUOTES: [char; 4] = ['"', '“', '”', '„'];

/// The terms of a keyword search.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ParsedQuery {
    /// The terms that contribute to a score, sorted and distinct. A hit has at least one of them.
    pub terms: Vec<String>,
    /// The words and phrases that every hit has, sorted and distinct. Each has a second spelling if its
    /// accents lead to other stems.
    pub required: Vec<Vec<Phrase>>,
}

impl ParsedQuery {
    pub(crate) fn parse(tokenizer: &Tokenizer, mut text: &str, mode: MatchMode) -> Self {
        let mut query = Self::default();
        while let Some([before, quoted, after]) = split_at_quotes(text) {
            query.add_words(tokenizer, before, mode);
            query.add_phrase(tokenizer, quoted);
            text = after;
        }
        query.add_words(tokenizer, text, mode);

        query.terms.sort_unstable();
        query.terms.dedup();
        query.required.sort_unstable();
        query.required.dedup();
        query
    }

    fn add_words(&mut self, tokenizer: &Tokenizer, text: &str, mode: MatchMode) {
        let mut words: Vec<Vec<Phrase>> = Vec::new();
        tokenizer.tokenize(text, |kind, term| {
            let spelling = Phrase(vec![term.to_owned()]);
            match (kind, words.last_mut()) {
                // A single character would match many unrelated words.
                (TokenKind::StopWord | TokenKind::Character, _) => return,
                (TokenKind::Word | TokenKind::Bigram, _) => words.push(vec![spelling]),
                (TokenKind::AccentedStem, Some(spellings)) => spellings.push(spelling),
                (TokenKind::AccentedStem | TokenKind::Variant, _) => {}
            }
            self.terms.push(term.to_owned());
        });

        if mode == MatchMode::All {
            self.required.extend(words);
        }
    }

    fn add_phrase(&mut self, tokenizer: &Tokenizer, text: &str) {
        let mut plain = Vec::new();
        let mut accented = Vec::new();
        let mut has_scored_word = false;
        tokenizer.tokenize(text, |kind, term| {
            has_scored_word |= matches!(kind, TokenKind::Word | TokenKind::Bigram);
            if kind.takes_position() {
                plain.push(term.to_owned());
                accented.push(term.to_owned());
            } else if let (TokenKind::AccentedStem, Some(last)) = (kind, accented.last_mut()) {
                term.clone_into(last);
            }
        });
        if plain.is_empty() {
            return;
        }

        self.add_words(tokenizer, text, MatchMode::Any);
        // A phrase such as "to be or not to be" is ranked by its stop words.
        if !has_scored_word {
            self.terms.extend_from_slice(&plain);
        }

        let mut spellings = vec![Phrase(plain), Phrase(accented)];
        spellings.dedup();
        self.required.push(spellings);
    }
}

/// Returns the text before, inside and after the first pair of quotes. A quote directly after a
/// digit, as in `24" screen`, does not start a phrase.
fn split_at_quotes(text: &str) -> Option<[&str; 3]> {
    let mut quotes = text.match_indices(QUOTES);
    let (open, quote) = quotes.find(|(offset, _)| !text[..*offset].ends_with(char::is_numeric))?;
    let (quoted, after) = text[open + quote.len()..].split_once(QUOTES)?;

    Some([&text[..open], quoted, after])
}
