//! Splits text into runs of letters and digits, and identifiers into their parts.
//!
//! Unicode's word boundaries (UAX #29) are not used, because they keep `report.pdf` and `max_rows`
//! in one piece.

use percent_encoding::percent_decode_str;
use std::borrow::Cow;
use unicode_normalization::char::is_combining_mark;

pub(crate) const SOFT_HYPHEN: char = '\u{ad}';
/// In a mix of letters and digits, such as a hash, a part has at least this many characters.
const MIN_CHARS_AT_DIGIT_BOUNDARY: usize = 3;
/// With fewer letters, as in `U.S.` or `x.y`, each letter is a word.
const MIN_INITIALISM_LETTERS: usize = 3;

/// Consecutive letters and digits, with their combining marks. `U.S.A`, `C++` and `C#` are also runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Run<'a> {
    /// The text between the previous run and this one.
    pub(crate) gap: &'a str,
    pub(crate) text: &'a str,
    pub(crate) script: Script,
}

/// The way in which a script delimits words.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Script {
    /// A run is one word.
    Spaced,
    /// A run can hold many words, or a word with its particles.
    Unspaced,
}

/// Iterates over the runs of `text`.
pub(crate) fn runs(mut text: &str) -> impl Iterator<Item = Run<'_>> {
    std::iter::from_fn(move || {
        let (start, script) = text.char_indices().find_map(|(offset, first)| Some((offset, script_of(first)?)))?;
        let (gap, from_run) = text.split_at(start);

        let ends_run = |next: char| script_of(next) != Some(script) && !is_attached(next);
        let length = from_run.find(ends_run).unwrap_or(from_run.len());
        let (run, rest) = from_run.split_at(if length == 1 { single_letter_run(from_run) } else { length });

        text = rest;
        Some(Run { gap, text: run, script })
    })
}

/// Decodes the escapes in URLs, such as `%20` and `%C3%A9`. Other percent signs remain.
pub(crate) fn decode_percent_escapes(text: &str) -> Cow<'_, str> {
    if !text.contains('%') {
        return text.into();
    }

    let mut decoded = String::with_capacity(text.len());
    for chunk in text.split_inclusive(char::is_whitespace) {
        let is_printable = |text: &Cow<'_, str>| !text.trim_end().contains(char::is_control);
        let unescaped = percent_decode_str(chunk).decode_utf8().ok().filter(is_printable);

        decoded.push_str(unescaped.as_deref().unwrap_or(chunk));
    }

    decoded.into()
}

/// Returns the parts of an identifier such as `HTTPServerError` or `500ms`. An ordinary word has none.
pub(crate) fn identifier_parts(word: &str) -> Vec<&str> {
    let starts_with_letter = word.starts_with(char::is_alphabetic);
    if starts_with_letter && word.bytes().skip(1).all(|byte| byte.is_ascii_lowercase()) {
        return Vec::new();
    }

    let (offsets, chars): (Vec<usize>, Vec<char>) = word.char_indices().unzip();
    let min_chars = if is_number_with_label(&chars) { 1 } else { MIN_CHARS_AT_DIGIT_BOUNDARY };

    let mut parts = Vec::new();
    let mut start = 0;
    for position in (1..chars.len()).filter(|position| starts_part(&chars, *position, min_chars)) {
        parts.push(&word[start..offsets[position]]);
        start = offsets[position];
    }

    if start > 0 {
        parts.push(&word[start..]);
    }
    parts
}

/// Returns a word without the superscript digits at its end, which are usually a footnote mark.
pub(crate) fn without_footnote(word: &str) -> Option<&str> {
    let stripped = word.trim_end_matches(is_superscript_digit);

    (stripped.len() < word.len() && stripped.len() > 1).then_some(stripped)
}

/// Returns true for the invisible characters that can occur inside a word, such as joiners and
/// variation selectors.
pub(crate) fn is_ignorable(character: char) -> bool {
    matches!(character, SOFT_HYPHEN | '\u{200c}'..='\u{200f}' | '\u{2060}' | '\u{fe00}'..='\u{fe0f}' | '\u{feff}')
}

/// Returns the length of the run at the start of `text`, whose first character stands alone.
fn single_letter_run(text: &str) -> usize {
    let bytes = text.as_bytes();
    let is_word_at = |offset: usize| text[offset..].starts_with(char::is_alphanumeric);
    if !bytes[0].is_ascii_alphabetic() {
        return 1;
    }

    if text[1..].starts_with("++") {
        return 3;
    }
    if text[1..].starts_with('#') && !text[2..].starts_with(char::is_alphabetic) {
        return 2;
    }

    let mut length = 1;
    while matches!(bytes[length..], [b'.', letter, ..] if letter.is_ascii_alphabetic()) && !is_word_at(length + 2) {
        length += 2;
    }

    if length.div_ceil(2) >= MIN_INITIALISM_LETTERS { length } else { 1 }
}

/// Returns true for words such as `500ms`, `01T16`, `1920x1080` and `sha1`, but not `p53` or `k8s`.
fn is_number_with_label(chars: &[char]) -> bool {
    let lengths: Vec<usize> = chars.chunk_by(|a, b| is_digit(*a) == is_digit(*b)).map(<[char]>::len).collect();

    match lengths[..] {
        [_, _] | [_, _, _] if is_digit(chars[0]) => true,
        [letters, _] => letters > 1,
        _ => false,
    }
}

/// `min_chars` is the length that both sides need at a boundary between letters and digits.
fn starts_part(chars: &[char], position: usize, min_chars: usize) -> bool {
    let (before, after) = chars.split_at(position);
    let previous = before[position - 1];

    if after[0].is_uppercase() && previous != '.' {
        // The plural of an acronym, as in `URLs`, is not a new part.
        let starts_word = after.len() > 2 && after[1].is_lowercase() && after[2].is_lowercase();
        if previous.is_lowercase() || starts_word {
            return true;
        }
    }

    let is_long = |side: &mut dyn Iterator<Item = &char>, is_number: bool| {
        side.take_while(|character| is_digit(**character) == is_number).count() >= min_chars
    };
    is_digit(previous) != is_digit(after[0])
        && !is_attached(after[0])
        && is_long(&mut before.iter().rev(), is_digit(previous))
        && is_long(&mut after.iter(), is_digit(after[0]))
}

fn is_digit(character: char) -> bool {
    character.is_numeric() && !is_superscript_digit(character)
}

fn is_superscript_digit(character: char) -> bool {
    matches!(character, '¹' | '²' | '³' | '\u{2070}' | '\u{2074}'..='\u{2079}')
}

fn is_attached(character: char) -> bool {
    !character.is_ascii() && (is_combining_mark(character) || is_ignorable(character))
}

/// Returns `None` if the character cannot start a run.
#[inline]
fn script_of(character: char) -> Option<Script> {
    match character {
        '\0'..='\u{7f}' => character.is_ascii_alphanumeric().then_some(Script::Spaced),
        // Text from PDFs often has Kangxi radicals, which are symbols, in place of Han characters.
        '\u{2f00}'..='\u{2fd5}' => Some(Script::Unspaced),
        _ if !character.is_alphanumeric() => None,
        // Thai, Lao, Myanmar and Khmer.
        '\u{e00}'..='\u{eff}' | '\u{1000}'..='\u{109f}' | '\u{1780}'..='\u{17ff}' => Some(Script::Unspaced),
        // Hangul.
        '\u{1100}'..='\u{11ff}' | '\u{ac00}'..='\u{d7ff}' => Some(Script::Unspaced),
        // Kana, Bopomofo and Han.
        '\u{3005}'..='\u{9fff}' | '\u{f900}'..='\u{faff}' | '\u{ff66}'..='\u{ffdc}' | '\u{20000}'..='\u{3ffff}' => {
            Some(Script::Unspaced)
        }
        _ => Some(Script::Spaced),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_end_at_punctuation_and_at_a_change_of_script() {
        let texts: Vec<&str> = runs("a.b_c 我们用Docker部署, cafe\u{301}!").map(|run| run.text).collect();

        assert_eq!(texts, ["a", "b", "c", "我们用", "Docker", "部署", "cafe\u{301}"]);
    }

    #[test]
    fn initialisms_and_language_names_are_one_run() {
        let texts: Vec<&str> = runs("U.S.A. e.g. a.b.cd C++17 C#, x#top 1.2.3").map(|run| run.text).collect();

        assert_eq!(texts.join(" "), "U.S.A e g a b cd C++ 17 C# x top 1 2 3");
    }

    #[test]
    fn only_valid_percent_escapes_are_decoded() {
        assert_eq!(decode_percent_escapes("my%20caf%C3%A9 is 100%de i%10\n5%"), "my café is 100%de i%10\n5%");
    }

    #[test]
    fn identifiers_are_split_at_changes_of_case_and_at_numbers() {
        assert_eq!(identifier_parts("HTTPServerError"), ["HTTP", "Server", "Error"]);
        assert_eq!(identifier_parts("getUserById"), ["get", "User", "By", "Id"]);
        assert_eq!(identifier_parts("INV20417"), ["INV", "20417"]);
        assert_eq!(identifier_parts("01T16"), ["01", "T", "16"]);

        for word in ["Report", "URLs", "p53", "k8s", "a3f9c2", "NASA", "U.S.A", "C++", "2026", "été"] {
            assert_eq!(identifier_parts(word), [""; 0], "{word}");
        }
    }
}
