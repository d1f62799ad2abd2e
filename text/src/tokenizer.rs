//! Turns one text into a sequence of terms.

use crate::escapes::unescape;
use crate::normalize::{fold_accents, normalize};
use crate::runs::{Run, SOFT_HYPHEN, Script, bare_word, digit_groups, identifier_parts, runs};
use atoll_proto::api::text::{TextIndexSettings, TextLanguage};
use frostem::Stemmer;
use std::borrow::Cow;
use std::collections::HashSet;
use std::fmt;
use std::ops::Range;
use unicode_segmentation::UnicodeSegmentation;

/// A longer word is cut to this length, which bounds the cost of normalizing and stemming it.
const MAX_WORD_BYTES: usize = 128;
/// The further parts of an identifier share the last of this many positions.
const MAX_WORD_WIDTH: u32 = 16;
/// The most positions that a token covers, which is a pair of identifiers.
pub(crate) const MAX_TOKEN_WIDTH: u32 = 2 * MAX_WORD_WIDTH;
/// Precedes the term of a stop word, which would otherwise equal the stem of another word: `will`
/// and `wills`.
const STOP_WORD_PREFIX: &str = "!";
/// NLTK lists these as parts of contractions, but they also carry meaning, as in `vitamin D`.
const ENGLISH_CONTENT_WORDS: [&str; 8] = ["d", "m", "o", "y", "ma", "re", "won", "haven"];

/// A term, and the positions that it covers. A word has one position for each of its parts.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Token<'a> {
    pub(crate) kind: TokenKind,
    /// Not empty, and without whitespace.
    pub(crate) term: &'a str,
    /// True if the token covers only a new position. Otherwise it ends where the previous token does.
    pub(crate) is_at_next_position: bool,
    /// The number of positions, from 1 to [`MAX_TOKEN_WIDTH`].
    pub(crate) width: u32,
}

/// The role of a term in its text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TokenKind {
    /// A word, or a character of a script without spaces that stands alone.
    Word,
    /// A word that is too common to rank by. Only phrases use it.
    StopWord,
    /// One of several consecutive characters of a script without spaces.
    Character,
    /// A [`Self::Character`] together with the preceding one.
    Bigram,
    /// Another form of a word: one of its parts, its pair with the word before it, or the stem that its
    /// accents lead to.
    Variant,
    /// A variant that is a stop word or a single character. Only phrases use it.
    MinorVariant,
}

/// The tokenizer of one language.
pub(crate) struct Tokenizer {
    language: TextLanguage,
    stemmer: Option<Stemmer>,
    /// The normalized stop words, with and without their accents.
    stop_words: HashSet<Cow<'static, str>>,
    folds_accents: bool,
}

/// The previous run of a text, and the number of its positions.
#[derive(Clone, Copy)]
struct PreviousRun<'a> {
    run: Run<'a>,
    width: u32,
}

impl<'a> Token<'a> {
    fn at_next_position(kind: TokenKind, term: &'a str) -> Self {
        Self { kind, term, is_at_next_position: true, width: 1 }
    }

    fn over_last_positions(kind: TokenKind, term: &'a str, width: u32) -> Self {
        Self { kind, term, is_at_next_position: false, width }
    }
}

impl TokenKind {
    /// Returns true if such a token of a query contributes to scores. A single character would match many
    /// unrelated words.
    pub(crate) fn is_scored(self) -> bool {
        match self {
            Self::Word | Self::Bigram | Self::Variant => true,
            Self::StopWord | Self::Character | Self::MinorVariant => false,
        }
    }
}

impl Tokenizer {
    pub(crate) fn new(settings: &TextIndexSettings) -> Self {
        let language = settings.language;
        let stemmer = (language != TextLanguage::Simple)
            .then(|| Stemmer::try_from_name(&language.name()).expect("every language has a Snowball stemmer"));

        let mut stop_words = HashSet::new();
        for &word in stop_word_list(language) {
            if language == TextLanguage::English && ENGLISH_CONTENT_WORDS.contains(&word) {
                continue;
            }
            if word.is_ascii() {
                stop_words.insert(Cow::Borrowed(word));
                continue;
            }

            let normalized = normalize(word);
            if settings.fold_accents {
                stop_words.insert(fold_accents(&normalized).into());
            }
            stop_words.insert(normalized.into());
        }

        Self { language, stemmer, stop_words, folds_accents: settings.fold_accents }
    }

    /// Calls `emit` for each token of `text`, ordered by their end and then by their width.
    pub(crate) fn tokenize(&self, text: &str, mut emit: impl FnMut(Token<'_>)) {
        // Normalization can leave nothing of a word, which must still have a position.
        let mut emit = |token: Token<'_>| match token.term {
            "" => emit(Token { kind: TokenKind::MinorVariant, term: STOP_WORD_PREFIX, ..token }),
            _ => emit(token),
        };

        let text = unescape(text);
        let mut previous: Option<PreviousRun<'_>> = None;
        for run in runs(&text) {
            let neighbour = previous.filter(|previous| previous.run.script == run.script);
            let width = match run.script {
                Script::Spaced => self.tokenize_word(run, neighbour, &mut emit),
                Script::Unspaced => {
                    tokenize_characters(run, neighbour.map(|neighbour| neighbour.run.text), &mut emit);
                    1
                }
            };

            if run.gap == ","
                && let Some(groups) = digit_groups(&text, run.end).filter(|groups| groups.last() == Some(&run.text))
            {
                emit(Token::over_last_positions(TokenKind::Variant, &groups.concat(), groups.len() as u32));
            }

            previous = Some(PreviousRun { run, width });
        }
    }

    /// Emits a word's parts, the word, and its pair with the previous word. Returns the word's width.
    fn tokenize_word(&self, run: Run<'_>, previous: Option<PreviousRun<'_>>, emit: &mut impl FnMut(Token<'_>)) -> u32 {
        let text = truncate(run.text);

        let parts = identifier_parts(text);
        for (number, part) in (0..).zip(&parts) {
            let term = &text[part.clone()];
            let kind = if term.chars().nth(1).is_none() { TokenKind::MinorVariant } else { TokenKind::Variant };
            let is_at_next_position = number < MAX_WORD_WIDTH;
            self.emit_term(Token { kind, term, is_at_next_position, width: 1 }, emit);

            // `PostgreSQL16` also has the word `PostgreSQL`.
            if number > 0 && number + 1 < MAX_WORD_WIDTH && parts.len() > 2 {
                let pair = &text[parts[number as usize - 1].start..part.end];
                self.emit_term(Token::over_last_positions(TokenKind::Variant, pair, 2), emit);
            }
        }

        let width = (parts.len() as u32).clamp(1, MAX_WORD_WIDTH);
        self.emit_term(Token { kind: TokenKind::Word, term: text, is_at_next_position: parts.is_empty(), width }, emit);

        if let Some(word) = bare_word(run.gap, text) {
            self.emit_term(Token::over_last_positions(TokenKind::Variant, word, width), emit);
        }

        if let Some(previous) = previous
            && let Some(pair) = self.join(truncate(previous.run.text), run.gap, text)
        {
            self.emit_term(Token::over_last_positions(TokenKind::Variant, &pair, previous.width + width), emit);
        }

        width
    }

    /// Emits a token whose `term` is still the word as it was written.
    ///
    /// The term is the stem of the word without accents, which is the same however the word was typed.
    /// A stemmer can need the accents to recognize an ending, so that stem follows if it differs.
    fn emit_term(&self, token: Token<'_>, emit: &mut impl FnMut(Token<'_>)) {
        let word = self.normalize(token.term);
        let folded = self.fold(&word);

        if self.stop_words.contains(&*word) {
            let kind = if token.kind == TokenKind::Word { TokenKind::StopWord } else { TokenKind::MinorVariant };
            return emit(Token { kind, term: &[STOP_WORD_PREFIX, &folded].concat(), ..token });
        }

        let stem = self.stem(&folded);
        emit(Token { term: &stem, ..token });

        if folded != word {
            let accented_stem = self.stem(&word);
            let variant = self.fold(&accented_stem);
            if variant != stem {
                emit(Token::over_last_positions(TokenKind::Variant, &variant, token.width));
            }
        }
    }

    /// Returns two words as one, if the text between them joins them: `e-mail`, `max_rows`, `O'Brien`.
    fn join(&self, first: &str, gap: &str, second: &str) -> Option<String> {
        if !matches!(gap, "'" | "’") {
            return join_at_punctuation(first, gap, second);
        }

        // Other apostrophes mark possessives, contractions, and articles as in `l'hôtel`.
        let is_name = first.chars().count() == 1 && second.chars().count() > 2;
        (is_name && !self.stop_words.contains(&*self.normalize(first))).then(|| [first, second].concat())
    }

    fn normalize<'a>(&self, word: &'a str) -> Cow<'a, str> {
        if word.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit()) {
            return word.into();
        }

        let mut normalized = if self.language == TextLanguage::Turkish {
            normalize(&word.replace('I', "ı").replace('İ', "i"))
        } else {
            normalize(word)
        };

        // `U.S.A` is `usa`, but the pair `3.14` keeps its point.
        if normalized.contains('.') && !normalized.contains(char::is_numeric) {
            normalized.retain(|character| character != '.');
        }

        normalized.into()
    }

    fn fold<'a>(&self, word: &'a str) -> Cow<'a, str> {
        if self.folds_accents && !word.is_ascii() { fold_accents(word).into() } else { word.into() }
    }

    fn stem<'a>(&self, word: &'a str) -> Cow<'a, str> {
        let stem = self.stemmer.as_ref().map(|stemmer| stemmer.stem(word));
        stem.filter(|stem| !stem.is_empty()).unwrap_or(Cow::Borrowed(word))
    }
}

impl fmt::Debug for Tokenizer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tokenizer").field("language", &self.language).finish_non_exhaustive()
    }
}

/// Returns the bytes of each position to which [`Tokenizer::tokenize`] assigns tokens. `text` must not
/// have escapes.
pub(crate) fn position_ranges(text: &str) -> Vec<Range<usize>> {
    let mut ranges = Vec::new();

    for run in runs(text) {
        let run_start = run.end - run.text.len();
        let starts: Vec<usize> = match run.script {
            Script::Spaced => {
                let parts = identifier_parts(truncate(run.text));
                let later_parts = parts.iter().take(MAX_WORD_WIDTH as usize).skip(1);
                std::iter::once(0).chain(later_parts.map(|part| part.start)).collect()
            }
            Script::Unspaced => run.text.grapheme_indices(true).map(|(offset, _)| offset).collect(),
        };

        let ends = starts.iter().copied().skip(1).chain([run.text.len()]);
        ranges.extend(starts.iter().zip(ends).map(|(start, end)| run_start + start..run_start + end));
    }

    ranges
}

/// Emits each character and each pair of neighbours. A pair can span a line break, because such
/// scripts break lines inside words.
fn tokenize_characters(run: Run<'_>, previous_run: Option<&str>, emit: &mut impl FnMut(Token<'_>)) {
    let continued = previous_run.filter(|_| matches!(run.gap, "\n" | "\r\n"));
    let mut previous = continued.and_then(|text| text.graphemes(true).next_back()).map(truncate).map(normalize);

    let is_alone = run.text.graphemes(true).nth(1).is_none();
    let kind = if is_alone { TokenKind::Word } else { TokenKind::Character };

    for character in run.text.graphemes(true).map(truncate).map(normalize) {
        emit(Token::at_next_position(kind, &character));
        if let Some(previous) = &previous {
            emit(Token::over_last_positions(TokenKind::Bigram, &format!("{previous}{character}"), 2));
        }
        previous = Some(character);
    }
}

fn join_at_punctuation(first: &str, gap: &str, second: &str) -> Option<String> {
    if gap == " " {
        return None;
    }

    let is_between_digits = first.ends_with(char::is_numeric) && second.starts_with(char::is_numeric);
    let before_line_break = gap.split_once('\n').filter(|(_, indent)| indent.trim().is_empty());
    let connector = before_line_break.map(|(before, _)| before.trim_end());

    match (connector, gap) {
        (Some("-" | "\u{2010}"), _) => Some(format!("{first}{second}")),
        (Some(""), _) if first.ends_with(SOFT_HYPHEN) => Some(format!("{first}{second}")),
        (None, "." | "-" | "_" | "/" | "\\" | ":" | "::" | "@" | "\u{2010}" | "\u{2011}") => {
            // `3.14` must differ from `314`.
            let separator = if is_between_digits { "." } else { "" };
            Some(format!("{first}{separator}{second}"))
        }
        _ => None,
    }
}

fn truncate(word: &str) -> &str {
    &word[..word.floor_char_boundary(MAX_WORD_BYTES)]
}

/// Returns NLTK's stop words, which extend Snowball's. The languages that have none in PostgreSQL
/// have none here.
fn stop_word_list(language: TextLanguage) -> &'static [&'static str] {
    const CODES: [(TextLanguage, &str); 15] = [
        (TextLanguage::Danish, "da"),
        (TextLanguage::Dutch, "nl"),
        (TextLanguage::English, "en"),
        (TextLanguage::Finnish, "fi"),
        (TextLanguage::French, "fr"),
        (TextLanguage::German, "de"),
        (TextLanguage::Hungarian, "hu"),
        (TextLanguage::Italian, "it"),
        (TextLanguage::Nepali, "ne"),
        (TextLanguage::Norwegian, "no"),
        (TextLanguage::Portuguese, "pt"),
        (TextLanguage::Russian, "ru"),
        (TextLanguage::Spanish, "es"),
        (TextLanguage::Swedish, "sv"),
        (TextLanguage::Turkish, "tr"),
    ];

    match CODES.into_iter().find(|(listed, _)| *listed == language) {
        Some((_, code)) => stop_words::get(code),
        None => &[],
    }
}
