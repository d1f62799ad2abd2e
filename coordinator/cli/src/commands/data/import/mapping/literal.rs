//! Converts lists and dictionaries to JSON from the forms in which CSV writers print them:
//! Python's `['a', 'b']` and `{'a': None}`, NumPy's `['a' 'b']` and DuckDB's `[a, b]`.

use crate::commands::data::import::field::to_cell;
use atoll_proto::types::limits::MAX_METADATA_DEPTH;
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::str::Chars;

/// Returns `None` unless all of `text` is one value.
pub(in super::super) fn to_json(text: &str) -> Option<Box<RawValue>> {
    let mut parser = Parser { rest: text };
    let json = parser.value(0)?;
    parser.rest.trim().is_empty().then_some(json)
}

struct Parser<'a> {
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn value(&mut self, depth: usize) -> Option<Box<RawValue>> {
        if depth > MAX_METADATA_DEPTH {
            return None;
        }

        if self.skip('[') {
            let mut elements = Vec::new();
            while !self.skip(']') {
                elements.push(self.value(depth + 1)?);
                self.skip(',');
            }
            return Some(to_cell(&elements));
        }

        if self.skip('{') {
            let mut members = BTreeMap::new();
            while !self.skip('}') {
                let name = if self.is_at_quote() { self.quoted()? } else { self.unquoted(&[':'])?.to_owned() };
                self.skip(':').then_some(())?;
                members.insert(name, self.value(depth + 1)?);
                self.skip(',');
            }
            return Some(to_cell(&members));
        }

        if self.is_at_quote() {
            return Some(to_cell(&self.quoted()?));
        }

        Some(match self.unquoted(&[',', ']', '}'])? {
            "None" | "NULL" | "nan" => RawValue::NULL.to_owned(),
            "True" => to_cell(&true),
            "False" => to_cell(&false),
            word => RawValue::from_string(word.to_owned()).unwrap_or_else(|_| to_cell(word)),
        })
    }

    /// Skips white space, and then `expected` if it is next.
    fn skip(&mut self, expected: char) -> bool {
        self.rest = self.rest.trim_start();
        self.rest.strip_prefix(expected).map(|rest| self.rest = rest).is_some()
    }

    fn is_at_quote(&self) -> bool {
        self.rest.starts_with(['\'', '"'])
    }

    /// Reads up to one of `ends`, except within parentheses, as in `datetime.date(2024, 5, 6)`.
    fn unquoted(&mut self, ends: &[char]) -> Option<&'a str> {
        let mut depth = 0_usize;
        let end = self.rest.find(|character: char| {
            depth = (depth + usize::from(character == '(')).saturating_sub(usize::from(character == ')'));
            depth == 0 && ends.contains(&character)
        })?;

        let (word, rest) = self.rest.split_at(end);
        self.rest = rest;
        (!word.is_empty()).then(|| word.trim_end())
    }

    fn quoted(&mut self) -> Option<String> {
        let mut characters = self.rest.chars();
        let quote = characters.next()?;

        let mut text = String::new();
        loop {
            let character = characters.next()?;
            if character == quote {
                self.rest = characters.as_str();
                return Some(text);
            }

            text.push(if character == '\\' { unescape(&mut characters)? } else { character });
        }
    }
}

/// Reads the rest of an escape sequence after its backslash.
fn unescape(characters: &mut Chars<'_>) -> Option<char> {
    let digits = match characters.next()? {
        'n' => return Some('\n'),
        'r' => return Some('\r'),
        't' => return Some('\t'),
        'x' => 2,
        'u' => 4,
        'U' => 8,
        other => return Some(other),
    };

    let hex: String = characters.take(digits).collect();
    char::from_u32(u32::from_str_radix(&hex, 16).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn convert(text: &str) -> Option<String> {
        to_json(text).map(|json| json.get().to_owned())
    }

    #[test]
    fn printed_values_become_json() {
        for (text, json) in [
            (r#"['a, b', "it's", 'x\n\xe9\\']"#, r#"["a, b","it's","x\né\\"]"#),
            ("['a' 'b'\n 'c']", r#"["a","b","c"]"#),
            (r"[x, y z, 'it\'s']", r#"["x","y z","it's"]"#),
            ("{'a': None, 'b': [True, false, 1.10], 3: {}}", r#"{"3":{},"a":null,"b":[true,false,1.10]}"#),
            ("{'at': datetime.date(2024, 5, 6)}", r#"{"at":"datetime.date(2024, 5, 6)"}"#),
        ] {
            assert_eq!(convert(text).as_deref(), Some(json));
        }
    }

    #[test]
    fn incomplete_values_are_not_converted() {
        for text in ["", "[", "['a", "[a", "[,]", "{'a'}", "{'a': }", "[a],[b]", &"[".repeat(100_000)] {
            assert_eq!(convert(text), None);
        }
    }
}
