//! Splits text into runs of letters and digits, and identifiers into their parts.
//!
//! Unicode's word boundaries (UAX #29) are not used, because they keep `report.pdf` and `max_rows`
//! in one piece.

use unicode_normalization::char::is_combining_mark;

pub(crate) const SOFT_HYPHEN: char = '\u{ad}';
/// Letters and digits are separate parts only if both have this many characters. `sha256` is split,
/// and `p53` is not.
const MIN_CHARS_AT_DIGIT_BOUNDARY: usize = 3;

/// Consecutive letters and digits, with their combining marks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Run<'a> {
    /// The text between the previous run and this one.
    pub(crate) gap: &'a str,
    pub(crate) text: &'a str,
    /// The text after this run.
    pub(crate) rest: &'a str,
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
        let (run, rest) = from_run.split_at(from_run.find(ends_run).unwrap_or(from_run.len()));

        text = rest;
        Some(Run { gap, text: run, rest, script })
    })
}

/// Returns the parts of an identifier such as `HTTPServerError`. An ordinary word has none.
pub(crate) fn identifier_parts(word: &str) -> Vec<&str> {
    if word.bytes().skip(1).all(|byte| byte.is_ascii_lowercase()) {
        return Vec::new();
    }

    let (offsets, chars): (Vec<usize>, Vec<char>) = word.char_indices().unzip();
    let mut parts = Vec::new();
    let mut start = 0;
    for position in (1..chars.len()).filter(|position| starts_part(&chars, *position)) {
        parts.push(&word[start..offsets[position]]);
        start = offsets[position];
    }

    if start > 0 {
        parts.push(&word[start..]);
    }
    parts.retain(|part| part.chars().count() > 1);
    parts
}

/// Returns true for the invisible characters that can occur inside a word, such as joiners and
/// variation selectors.
pub(crate) fn is_ignorable(character: char) -> bool {
    matches!(character, SOFT_HYPHEN | '\u{200c}'..='\u{200f}' | '\u{2060}' | '\u{fe00}'..='\u{fe0f}' | '\u{feff}')
}

fn starts_part(chars: &[char], position: usize) -> bool {
    let (before, after) = chars.split_at(position);
    let previous = before[position - 1];

    // A superscript is usually a footnote mark.
    if matches!(after[0], '¹' | '²' | '³' | '\u{2070}'..='\u{2079}') && previous.is_alphabetic() {
        return true;
    }

    if after[0].is_uppercase() {
        // The plural of an acronym, as in `URLs`, is not a new part.
        let starts_word = after.len() > 2 && after[1].is_lowercase() && after[2].is_lowercase();
        if previous.is_lowercase() || starts_word {
            return true;
        }
    }

    let is_long = |side: &mut dyn Iterator<Item = &char>, is_number: bool| {
        side.take_while(|character| character.is_numeric() == is_number).count() >= MIN_CHARS_AT_DIGIT_BOUNDARY
    };
    previous.is_numeric() != after[0].is_numeric()
        && is_long(&mut before.iter().rev(), previous.is_numeric())
        && is_long(&mut after.iter(), after[0].is_numeric())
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
    fn identifiers_are_split_at_changes_of_case_and_at_long_numbers() {
        assert_eq!(identifier_parts("HTTPServerError"), ["HTTP", "Server", "Error"]);
        assert_eq!(identifier_parts("getUserById"), ["get", "User", "By", "Id"]);
        assert_eq!(identifier_parts("INV20417"), ["INV", "20417"]);

        for word in ["Report", "URLs", "p53", "NASA", "été"] {
            assert_eq!(identifier_parts(word), [""; 0], "{word}");
        }
    }
}
