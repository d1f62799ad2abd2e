//! Removes the escapes that would hide the words of URLs and of logs.

use percent_encoding::percent_decode_str;
use std::borrow::Cow;

/// Starts an ANSI control sequence, such as a colour.
const CONTROL_SEQUENCE: &str = "\u{1b}[";

/// Decodes URL escapes such as `%20` and `%C3%A9`, and replaces ANSI control sequences with spaces.
pub(crate) fn unescape(text: &str) -> Cow<'_, str> {
    if !text.contains('%') && !text.contains(CONTROL_SEQUENCE) {
        return text.into();
    }

    let mut unescaped = String::with_capacity(text.len());
    for (number, mut piece) in text.split(CONTROL_SEQUENCE).enumerate() {
        if number > 0 {
            let command = piece.trim_start_matches(|character| matches!(character, '0'..='?'));
            piece = command.strip_prefix(|character: char| character.is_ascii_alphabetic()).unwrap_or(command);
            unescaped.push(' ');
        }

        for chunk in piece.split_inclusive(char::is_whitespace) {
            let decoded = is_url(chunk).then(|| percent_decode_str(chunk).decode_utf8().ok()).flatten();
            unescaped.push_str(decoded.as_deref().unwrap_or(chunk));
        }
    }

    unescaped.into()
}

/// Returns false for the percent signs in `n%256` and `'%2024%'`, which are followed by numbers.
fn is_url(chunk: &str) -> bool {
    let starts_with_letters = |text: &str| text.bytes().take(3).any(|byte| byte.is_ascii_alphabetic());

    chunk.contains('/') || chunk.split('%').skip(1).any(starts_with_letters)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_of_urls_and_terminals_are_removed() {
        assert_eq!(unescape("my%20caf%C3%A9 /a%2012"), "my café /a 12");
        assert_eq!(unescape("\u{1b}[1;32minfo\u{1b}[0m"), " info ");
    }

    #[test]
    fn other_percent_signs_remain() {
        let text = "100%de n%256 '%2024%' %50 5%";

        assert_eq!(unescape(text), text);
    }
}
