//! Keeps results small enough for a language model's context. Sizes are those of a reply's text content:
//! JSON that is escaped again as a string. A character counts with its UTF-8 bytes, as some hosts do.

use super::results::{Memory, MemoryField};
use serde::Serialize;

/// The limit of a result. A reply has the result twice, and some hosts reject over 50,000 characters.
const MAX_RESULT_CHARS: usize = 24_000;
/// The room for a result's note and its other small members.
const ENVELOPE_CHARS: usize = 600;
/// The room for a result's content and its cursor.
pub(super) const CONTENT_CHARS: usize = MAX_RESULT_CHARS - ENVELOPE_CHARS;
/// Memories are left out of a result before their fields get shorter than this.
const MIN_FIELD_CHARS: usize = 400;
/// The room for a memory's `shortened` member, and for the comma after the memory.
const MARK_CHARS: usize = 56;
/// Ends a shortened value.
const ELLIPSIS: char = '…';

/// The sizes of a memory's parts.
struct MemorySize {
    /// Everything that cannot be shortened.
    fixed_chars: usize,
    /// The value, the metadata and the tags.
    field_chars: [usize; 3],
}

impl MemorySize {
    fn of(memory: &Memory) -> Self {
        let field_chars = [json_chars(&memory.value), json_chars(&memory.metadata), json_chars(&memory.tags)];
        let fixed_chars = json_chars(memory) - field_chars.iter().sum::<usize>() + MARK_CHARS;
        Self { fixed_chars, field_chars }
    }

    /// Returns the size with each field shortened to `limit_chars`.
    fn within(&self, limit_chars: usize) -> usize {
        self.fixed_chars + self.field_chars.iter().map(|chars| limit_chars.min(*chars)).sum::<usize>()
    }
}

/// Shortens the longest fields until `memories` fit in `room_chars`. If that is not enough, removes
/// memories from the end, but never the first one. Returns the number of removed memories.
pub(super) fn fit_memories(memories: &mut Vec<Memory>, room_chars: usize) -> usize {
    let mut sizes: Vec<MemorySize> = Vec::new();
    let mut used_chars = 0;
    for memory in memories.iter_mut() {
        if memory.value.as_ref().is_none_or(|value| value.len() <= MIN_FIELD_CHARS) {
            memory.excerpt = None;
        }

        let size = MemorySize::of(memory);
        used_chars += size.within(MIN_FIELD_CHARS);
        if used_chars > room_chars && !sizes.is_empty() {
            break;
        }
        sizes.push(size);
    }

    let removed = memories.len() - sizes.len();
    memories.truncate(sizes.len());

    let limit_chars = largest_field_limit(&sizes, room_chars);
    for memory in memories {
        shorten_fields(memory, limit_chars);
    }

    removed
}

/// Returns the largest limit for all fields with which the memories fit, by bisection.
fn largest_field_limit(sizes: &[MemorySize], room_chars: usize) -> usize {
    let mut fitting = MIN_FIELD_CHARS;
    let mut too_large = room_chars + 1;
    while fitting + 1 < too_large {
        let middle = fitting.midpoint(too_large);
        if sizes.iter().map(|size| size.within(middle)).sum::<usize>() <= room_chars {
            fitting = middle;
        } else {
            too_large = middle;
        }
    }

    fitting
}

fn shorten_fields(memory: &mut Memory, limit_chars: usize) {
    if let Some(value) = memory.value.as_mut().filter(|value| json_chars(value) > limit_chars) {
        value.truncate(leading_text(value, limit_chars - ELLIPSIS.len_utf8()).len());
        value.push(ELLIPSIS);
        memory.shortened.push(MemoryField::Value);
    } else {
        memory.excerpt = None;
    }

    if let Some(metadata) = memory.metadata.as_mut().filter(|metadata| json_chars(metadata) > limit_chars) {
        // Small members, such as a source or a title, remain even if they follow a large one.
        let mut room_chars = limit_chars - "{}".len();
        metadata.retain(|name, member| {
            let remaining = room_chars.checked_sub(json_chars(name) + json_chars(member) + ":,".len());
            room_chars = remaining.unwrap_or(room_chars);
            remaining.is_some()
        });
        memory.shortened.push(MemoryField::Metadata);
    }

    if let Some(tags) = memory.tags.as_mut().filter(|tags| json_chars(tags) > limit_chars) {
        tags.truncate(count_fitting(tags, limit_chars));
        memory.shortened.push(MemoryField::Tags);
    }
}

/// Returns the number of leading `items` that fit in `room_chars` as a JSON list.
pub(super) fn count_fitting<T: Serialize>(items: &[T], room_chars: usize) -> usize {
    let mut used_chars = "[]".len();
    let fits = |item: &&T| {
        used_chars += json_chars(item) + ",".len();
        used_chars <= room_chars
    };
    items.iter().take_while(fits).count()
}

/// Returns the longest start of `text` that fits in `room_chars` as a JSON string.
pub(super) fn leading_text(text: &str, room_chars: usize) -> &str {
    let mut used_chars = json_chars(&"");
    for (offset, character) in text.char_indices() {
        used_chars += match character {
            '"' | '\\' => 4,
            '\n' | '\r' | '\t' => 3,
            // The escape has the form `\\u0001`.
            '\0'..='\u{1f}' => 7,
            _ => character.len_utf8(),
        };
        if used_chars > room_chars {
            return &text[..offset];
        }
    }

    text
}

/// Returns the size of `value` as compact JSON within a JSON string.
pub(super) fn json_chars(value: &impl Serialize) -> usize {
    let json = serde_json::to_string(value).expect("a result's maps have string keys");
    json.len() + json.matches(['"', '\\']).count()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::{Value, json};

    fn memory(value: &str, metadata: Value, tags: Vec<String>) -> Memory {
        let highlight = json!({"text": "a match", "matches": [{"start": 2, "end": 7}]});
        let memory = json!({"namespace": "n", "key": "k", "value": value, "metadata": metadata, "tags": tags,
                            "created_at": "t", "updated_at": "t", "highlight": highlight});
        serde_json::from_value(memory).unwrap()
    }

    #[test]
    fn only_the_longest_fields_are_shortened() {
        let values = ["x".repeat(50_000), "y".repeat(2_000), "z".repeat(50_000)];
        let mut memories: Vec<Memory> = values.iter().map(|value| memory(value, json!({}), Vec::new())).collect();

        assert_eq!(fit_memories(&mut memories, CONTENT_CHARS), 0);
        assert!((CONTENT_CHARS - 200..=CONTENT_CHARS).contains(&json_chars(&memories)));
        assert_eq!(memories[1].value.as_ref(), Some(&values[1]));
        assert!(memories[1].shortened.is_empty() && memories[1].excerpt.is_none());
        for memory in [&memories[0], &memories[2]] {
            assert_eq!(memory.shortened, [MemoryField::Value]);
            assert_eq!(memory.excerpt.as_deref(), Some("a match"));
            assert!(memory.value.as_ref().unwrap().ends_with(ELLIPSIS));
        }
    }

    #[test]
    fn part_of_any_text_fits_after_it_is_escaped_twice() {
        for filler in ["x", "\"", "\\", "\n", "\u{1}", "語", "😀"] {
            let text = filler.repeat(30_000);
            let part = json!(leading_text(&text, CONTENT_CHARS)).to_string();

            let reply_chars = json!(part).to_string().len() - "\"\"".len();
            assert!((CONTENT_CHARS - 7..=CONTENT_CHARS).contains(&reply_chars), "{filler:?}: {reply_chars}");
        }
    }

    #[test]
    fn any_content_fits_and_keeps_its_small_metadata() {
        for filler in ["x", "\"", "\u{1}", "語"] {
            for count in [1, 7, 60] {
                let metadata = json!({"body": filler.repeat(30_000), "source": "a.md"});
                let large = || memory(&filler.repeat(30_000), metadata.clone(), vec![filler.repeat(100); 256]);
                let mut memories: Vec<Memory> = (0..count).map(|_| large()).collect();

                let removed = fit_memories(&mut memories, CONTENT_CHARS);
                assert_eq!(memories.len() + removed, count);
                assert_eq!(removed > 0, count == 60);
                assert!(json_chars(&memories) <= CONTENT_CHARS, "{filler:?} × {count}");
                assert_eq!(json!(memories[0].metadata), json!({"source": "a.md"}));
                assert_eq!(memories[0].shortened, [MemoryField::Value, MemoryField::Metadata, MemoryField::Tags]);
            }
        }
    }
}
