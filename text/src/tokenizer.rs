//! Turns one text into a sequence of terms.

use crate::normalize::{fold_accents, normalize};
use crate::runs::{Run, SOFT_HYPHEN, Script, identifier_parts, runs};
use atoll_proto::api::text::{TextIndexSettings, TextLanguage};
use frostem::Stemmer;
use std::borrow::Cow;
use std::collections::HashSet;
use std::fmt;
use unicode_segmentation::UnicodeSegmentation;

/// A longer word is cut to this length, which bounds the cost of normalizing and stemming it.
const MAX_WORD_BYTES: usize = 128;
/// Precedes the term of a stop word, which would otherwise equal the stem of another word: `will`
/// and `wills`.
const STOP_WORD_PREFIX: &str = "!";
/// NLTK lists these as parts of contractions, but they also carry meaning, as in `vitamin D`.
const ENGLISH_CONTENT_WORDS: [&str; 8] = ["d", "m", "o", "y", "ma", "re", "won", "haven"];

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
    /// The stem of the preceding [`Self::Word`], if its accents lead to another stem.
    AccentedStem,
    /// Another form of the preceding word: one of its parts, or its pair with the word before it.
    Variant,
}

/// The tokenizer of one language.
pub(crate) struct Tokenizer {
    language: TextLanguage,
    stemmer: Option<Stemmer>,
    /// The normalized stop words, with and without their accents.
    stop_words: HashSet<Cow<'static, str>>,
    folds_accents: bool,
}

impl TokenKind {
    /// Returns true if the token has its own position. Other tokens share the previous position.
    pub(crate) fn takes_position(self) -> bool {
        match self {
            Self::Word | Self::StopWord | Self::Character => true,
            Self::Bigram | Self::AccentedStem | Self::Variant => false,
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
            stop_words.extend(settings.fold_accents.then(|| fold_accents(&normalized).into()));
            stop_words.insert(normalized.into());
        }

        Self { language, stemmer, stop_words, folds_accents: settings.fold_accents }
    }

    /// Calls `emit` for each token of `text`. A term is not empty and has no whitespace.
    pub(crate) fn tokenize(&self, text: &str, mut emit: impl FnMut(TokenKind, &str)) {
        let mut emit = |kind, term: &str| {
            if !term.is_empty() {
                emit(kind, term);
            }
        };

        let mut previous: Option<Run<'_>> = None;
        for run in runs(text) {
            let neighbour = previous.filter(|previous| previous.script == run.script).map(|previous| previous.text);
            match run.script {
                Script::Spaced => self.tokenize_word(run, neighbour, &mut emit),
                Script::Unspaced => tokenize_characters(run, neighbour, &mut emit),
            }
            previous = Some(run);
        }
    }

    fn tokenize_word(&self, run: Run<'_>, previous: Option<&str>, emit: &mut impl FnMut(TokenKind, &str)) {
        let text = truncate(run.text);
        let word = self.normalize(text);

        if self.stop_words.contains(&*word) {
            emit(TokenKind::StopWord, &[STOP_WORD_PREFIX, &self.fold(&word)].concat());
        } else {
            self.emit_stems(TokenKind::Word, &word, emit);
        }

        let pair = previous.and_then(|previous| join(truncate(previous), run.gap, text));
        for variant in identifier_parts(text).into_iter().chain(pair.as_deref()) {
            let variant = self.normalize(variant);
            if !self.stop_words.contains(&*variant) {
                self.emit_stems(TokenKind::Variant, &variant, emit);
            }
        }

        // Without their symbols, `C++` and `C#` would both be `c`.
        if let Some(suffix) = ["++", "#"].into_iter().find(|suffix| word.len() == 1 && run.rest.starts_with(suffix)) {
            emit(TokenKind::Variant, &format!("{word}{suffix}"));
        }
    }

    /// Emits the stem of the word without accents, which is the same however the word was typed.
    /// A stemmer can need the accents to recognize an ending, so that stem follows if it differs.
    fn emit_stems(&self, kind: TokenKind, word: &str, emit: &mut impl FnMut(TokenKind, &str)) {
        let folded = self.fold(word);
        let stem = self.stem(&folded);
        emit(kind, &stem);

        if folded != word {
            let accented_stem = self.stem(word);
            let variant = self.fold(&accented_stem);
            if variant != stem {
                emit(if kind == TokenKind::Word { TokenKind::AccentedStem } else { kind }, &variant);
            }
        }
    }

    fn normalize<'a>(&self, word: &'a str) -> Cow<'a, str> {
        if word.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit()) {
            return word.into();
        }

        match self.language == TextLanguage::Turkish {
            true => normalize(&word.replace('I', "ı").replace('İ', "i")).into(),
            false => normalize(word).into(),
        }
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

/// Emits each character and each pair of neighbours. A pair can span a line break, because such
/// scripts break lines inside words.
fn tokenize_characters(run: Run<'_>, previous_run: Option<&str>, emit: &mut impl FnMut(TokenKind, &str)) {
    let continued = previous_run.filter(|_| matches!(run.gap, "\n" | "\r\n"));
    let mut previous = continued.and_then(|text| text.graphemes(true).next_back()).map(truncate).map(normalize);

    let is_alone = run.text.graphemes(true).nth(1).is_none();
    let kind = if is_alone { TokenKind::Word } else { TokenKind::Character };

    for character in run.text.graphemes(true).map(truncate).map(normalize) {
        emit(kind, &character);
        if let Some(previous) = &previous {
            emit(TokenKind::Bigram, &format!("{previous}{character}"));
        }
        previous = Some(character);
    }
}

/// Returns two words as one, if the text between them joins them: `e-mail`, `max_rows`, `a.pdf`.
fn join(first: &str, gap: &str, second: &str) -> Option<String> {
    if gap == " " {
        return None;
    }

    let is_between_digits = first.ends_with(char::is_numeric) && second.starts_with(char::is_numeric);
    let before_line_break = gap.split_once('\n').filter(|(_, indent)| indent.trim().is_empty());
    let connector = before_line_break.map(|(before, _)| before.trim_end());

    match (connector, gap) {
        (Some("-" | "\u{2010}"), _) => Some(format!("{first}{second}")),
        (Some(""), _) if first.ends_with(SOFT_HYPHEN) => Some(format!("{first}{second}")),
        (None, ",") if is_between_digits => Some(format!("{first}{second}")),
        (None, "." | "-" | "_" | "/" | "\\" | ":" | "::" | "@" | "\u{2010}" | "\u{2011}") => {
            // `3.14` must differ from `314`.
            let separator = if is_between_digits { "." } else { "" };
            Some(format!("{first}{separator}{second}"))
        }
        _ => None,
    }
}

fn truncate(word: &str) -> &str {
    let mut end = word.len().min(MAX_WORD_BYTES);
    while !word.is_char_boundary(end) {
        end -= 1;
    }

    &word[..end]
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
