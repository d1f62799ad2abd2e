//! Maps the spellings that a reader takes for one word to the same string.

use crate::runs::is_ignorable;
use caseless::Caseless;
use unicode_normalization::UnicodeNormalization;

/// Returns a word in the form NFKC, case-folded, and without invisible characters or whitespace.
pub(crate) fn normalize(word: &str) -> String {
    if word.is_ascii() {
        return word.to_ascii_lowercase();
    }

    let visible = word.chars().filter(|character| !is_ignorable(*character));
    // A few compatibility characters decompose into several words.
    visible.nfkd().default_case_fold().nfkc().filter(|character| !character.is_whitespace()).collect()
}

/// Removes the accents of Latin and Greek letters, and the vowel points of Arabic and Hebrew, from
/// a normalized word. The marks of other scripts are parts of their letters, and remain.
pub(crate) fn fold_accents(word: &str) -> String {
    let mut folded = String::with_capacity(word.len());
    for character in word.nfd() {
        let follows_cyrillic = matches!(folded.chars().next_back(), Some('и' | 'у' | 'і'));
        match character {
            // These form the letters `й`, `ў` and `ї`.
            '\u{306}' | '\u{308}' if follows_cyrillic => folded.push(character),
            '\u{300}'..='\u{36f}' | '\u{591}'..='\u{5c7}' | '\u{640}' | '\u{64b}'..='\u{65f}' | '\u{670}' => {}
            // These letters have no decomposition.
            'æ' => folded.push_str("ae"),
            'œ' => folded.push_str("oe"),
            'þ' => folded.push_str("th"),
            'đ' | 'ð' => folded.push('d'),
            'ħ' => folded.push('h'),
            'ı' => folded.push('i'),
            'ł' => folded.push('l'),
            'ø' => folded.push('o'),
            _ => folded.push(character),
        }
    }

    folded.nfc().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ligatures_wide_letters_and_soft_hyphens_are_normalized() {
        assert_eq!(["ﬁle", "ＦＩＬＥ", "fi\u{ad}le", "File"].map(normalize), ["file"; 4]);
        assert_eq!(normalize("Straße"), normalize("STRASSE"));
    }

    #[test]
    fn folding_keeps_the_marks_that_distinguish_letters() {
        assert_eq!(["zürich", "łódź", "tiếng", "ёж"].map(fold_accents), ["zurich", "lodz", "tieng", "еж"]);

        for word in ["мой", "हिंदी", "ガス"] {
            assert_eq!(fold_accents(word), word);
        }
    }
}
