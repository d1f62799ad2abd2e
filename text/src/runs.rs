//! Splits text into runs of letters and digits, and identifiers into their parts.
//!
//! Unicode's word boundaries (UAX #29) are not used, because they keep `report.pdf` and `max_rows`
//! in one piece.

use std::ops::Range;
use unicode_normalization::char::is_combining_mark;

pub(crate) const SOFT_HYPHEN: char = '\u{ad}';
/// In a mix of letters and digits, such as a hash, a part has at least this many characters.
const MIN_CHARS_AT_DIGIT_BOUNDARY: usize = 3;
/// With fewer letters, as in `U.S.` or `x.y`, each letter is a word.
const MIN_INITIALISM_LETTERS: usize = 3;
/// A longer sequence is a list of numbers.
const MAX_DIGIT_GROUPS: usize = 7;

/// Consecutive letters and digits, with their combining marks. `U.S.A`, `C++` and `C#` are also runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Run<'a> {
    /// The text between the previous run and this one.
    pub(crate) gap: &'a str,
    pub(crate) text: &'a str,
    pub(crate) script: Script,
    /// The offset of the run's end in the whole text.
    pub(crate) end: usize,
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
    let total_bytes = text.len();

    std::iter::from_fn(move || {
        let (start, script) = text.char_indices().find_map(|(offset, first)| Some((offset, script_of(first)?)))?;
        let (gap, from_run) = text.split_at(start);

        let ends_run = |next: char| script_of(next) != Some(script) && !is_attached(next);
        let length = from_run.find(ends_run).unwrap_or(from_run.len());
        let (run, rest) = from_run.split_at(if length == 1 { single_letter_run(from_run) } else { length });

        text = rest;
        Some(Run { gap, text: run, script, end: total_bytes - rest.len() })
    })
}

/// Returns the byte ranges of the parts of an identifier such as `HTTPServerError` or `500ms`. An ordinary
/// word has none.
pub(crate) fn identifier_parts(word: &str) -> Vec<Range<usize>> {
    let starts_with_letter = word.starts_with(char::is_alphabetic);
    if starts_with_letter && word.bytes().skip(1).all(|byte| byte.is_ascii_lowercase()) {
        return Vec::new();
    }

    let chars: Vec<char> = word.chars().collect();
    let case_boundaries = (1..chars.len()).filter(|position| changes_case(&chars, *position));

    let mut parts: Vec<Range<usize>> = Vec::new();
    let mut start = 0;
    for end in case_boundaries.chain([chars.len()]) {
        for part_bytes in split_at_numbers(&chars[start..end]) {
            let offset = parts.last().map_or(0, |part| part.end);
            parts.push(offset..offset + part_bytes);
        }
        start = end;
    }

    debug_assert_eq!(parts.last().map(|part| part.end), Some(word.len()), "the parts cover the whole word");

    if parts.len() > 1 { parts } else { Vec::new() }
}

/// Returns a word without the characters that may not belong to it: a footnote mark as in `results¹²`, or
/// the letter of an escape as in `\nerror`.
pub(crate) fn bare_word<'a>(gap: &str, word: &'a str) -> Option<&'a str> {
    let unescaped = word.strip_prefix(['n', 'r', 't']).filter(|_| gap.ends_with('\\')).unwrap_or(word);
    let bare = unescaped.trim_end_matches(is_superscript_digit);

    (bare.len() < word.len() && bare.len() > 1).then_some(bare)
}

/// Returns the groups of a number such as `1,000,000`, if it ends at the offset `end` of `text`.
pub(crate) fn digit_groups(text: &str, end: usize) -> Option<Vec<&str>> {
    let (mut before, after) = text.split_at(end);
    if after.strip_prefix(',').is_some_and(|next| next.bytes().take(4).take_while(u8::is_ascii_digit).count() == 3) {
        return None;
    }

    let mut groups = Vec::new();
    while groups.len() < MAX_DIGIT_GROUPS {
        let digits = before.bytes().rev().take(4).take_while(u8::is_ascii_digit).count();
        let (rest, group) = before.split_at(before.len() - digits);
        groups.insert(0, group);

        match rest.strip_suffix(',') {
            Some(rest) if digits == 3 && rest.ends_with(|last: char| last.is_ascii_digit()) => before = rest,
            _ => return (groups.len() > 1 && digits <= 3).then_some(groups),
        }
    }

    None
}

/// Returns true for the invisible characters that can occur inside a word, such as joiners and
/// variation selectors.
pub(crate) fn is_ignorable(character: char) -> bool {
    matches!(character, SOFT_HYPHEN | '\u{200c}'..='\u{200f}' | '\u{2060}' | '\u{fe00}'..='\u{fe0f}' | '\u{feff}')
}

/// Returns the length of the run at the start of `text`, whose first character stands alone.
fn single_letter_run(text: &str) -> usize {
    let bytes = text.as_bytes();
    let word_at = |offset: usize| text[offset..].chars().next().filter(|next| script_of(*next) == Some(Script::Spaced));
    if !bytes[0].is_ascii_alphabetic() {
        return 1;
    }

    if text[1..].starts_with("++") {
        return 3;
    }
    if text[1..].starts_with('#') && word_at(2).is_none_or(char::is_numeric) {
        return 2;
    }

    let mut length = 1;
    while matches!(bytes[length..], [b'.', letter, ..] if letter.is_ascii_alphabetic()) && word_at(length + 2).is_none()
    {
        length += 2;
    }

    if length.div_ceil(2) >= MIN_INITIALISM_LETTERS { length } else { 1 }
}

/// Returns true if a part of an identifier starts with a capital at `position`.
fn changes_case(chars: &[char], position: usize) -> bool {
    let previous = chars[position - 1];
    let after = &chars[position..];

    // The plural of an acronym, as in `URLs`, is not a new part.
    let starts_word = after.len() > 2 && after[1].is_lowercase() && after[2].is_lowercase();
    after[0].is_uppercase() && (previous.is_lowercase() || starts_word)
}

/// Splits `500ms`, `01T16`, `sha1` and `v2` between their letters and digits. Other mixes, such as `p53` and
/// hashes, are split only between long runs. Returns the length of each part in bytes.
fn split_at_numbers(chars: &[char]) -> Vec<usize> {
    let chunks: Vec<&[char]> = chars.chunk_by(|a, b| is_digit(*a) == is_digit(*b) || is_attached(*b)).collect();
    let is_number_with_label = match chunks[..] {
        [_, _] | [_, _, _] if is_digit(chars[0]) => true,
        [letters, _] => letters.len() > 1 || letters == ['v'],
        _ => false,
    };

    let mut lengths = vec![0];
    for (number, chunk) in chunks.iter().enumerate() {
        let are_long = number > 0 && chunk.len().min(chunks[number - 1].len()) >= MIN_CHARS_AT_DIGIT_BOUNDARY;
        let bytes = chunk.iter().map(|character| character.len_utf8()).sum();

        match lengths.last_mut() {
            Some(length) if number == 0 || !(is_number_with_label || are_long) => *length += bytes,
            _ => lengths.push(bytes),
        }
    }

    lengths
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
        // These ligatures are symbols for whole sentences.
        '\u{fdfa}' | '\u{fdfb}' => None,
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

    fn parts(word: &str) -> Vec<&str> {
        identifier_parts(word).into_iter().map(|part| &word[part]).collect()
    }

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
    fn identifiers_are_split_at_changes_of_case_and_at_numbers() {
        assert_eq!(parts("HTTPServerError"), ["HTTP", "Server", "Error"]);
        assert_eq!(parts("getUserById"), ["get", "User", "By", "Id"]);
        assert_eq!(parts("INV20417"), ["INV", "20417"]);
        assert_eq!(parts("01T16"), ["01", "T", "16"]);
        assert_eq!(parts("iPhone15Pro"), ["i", "Phone", "15", "Pro"]);

        for word in ["Report", "URLs", "p53", "k8s", "a3f9c2", "NASA", "U.S.A", "C++", "2026", "été"] {
            assert_eq!(parts(word), [""; 0], "{word}");
        }
    }
}
