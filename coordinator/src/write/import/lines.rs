//! Splits a byte stream into lines in bounded memory, by discarding the content of overlong lines.

use bytes::{Buf, BytesMut};
use memchr::memchr;

/// Buffers chunks of input and yields complete lines.
#[derive(Debug)]
pub(super) struct LineSplitter {
    buffer: BytesMut,
    /// The length of the buffer's prefix that is known to have no newline. Avoids rescanning a long
    /// line for each chunk.
    scanned_bytes: usize,
    max_line_bytes: usize,
    /// True while the remainder of an overlong line is being discarded.
    is_skipping: bool,
}

/// A line without its newline.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum InputLine {
    Complete(BytesMut),
    /// The line exceeded the limit, and its content was discarded.
    TooLong,
}

impl LineSplitter {
    pub(super) fn new(max_line_bytes: usize) -> Self {
        Self { buffer: BytesMut::new(), scanned_bytes: 0, max_line_bytes, is_skipping: false }
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the size of the input that has not been returned as lines yet.
    pub(super) fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the next line, or `None` if no complete line is buffered. If `is_eof`, the last line
    /// needs no newline.
    pub(super) fn next_line(&mut self, is_eof: bool) -> Option<InputLine> {
        let line = match memchr(b'\n', &self.buffer[self.scanned_bytes..]) {
            Some(end) => {
                let line = self.buffer.split_to(self.scanned_bytes + end);
                self.buffer.advance(1);
                line
            }
            None if is_eof && (self.is_skipping || !self.buffer.is_empty()) => self.buffer.split(),
            None => {
                if self.buffer.len() > self.max_line_bytes {
                    self.buffer.clear();
                    self.is_skipping = true;
                }
                self.scanned_bytes = self.buffer.len();
                return None;
            }
        };

        self.scanned_bytes = 0;
        let too_long = std::mem::take(&mut self.is_skipping) || line.len() > self.max_line_bytes;
        Some(if too_long { InputLine::TooLong } else { InputLine::Complete(line) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn complete(text: &str) -> InputLine {
        InputLine::Complete(BytesMut::from(text))
    }

    #[test]
    fn last_line_needs_no_newline() {
        let mut lines = LineSplitter::new(10);
        lines.push(b"ab\nc");
        assert_eq!(lines.next_line(false), Some(complete("ab")));
        assert_eq!(lines.next_line(false), None);
        assert_eq!(lines.next_line(true), Some(complete("c")));
        assert_eq!(lines.next_line(true), None);
    }

    #[test]
    fn overlong_line_is_skipped_for_any_chunk_size() {
        for chunk in [1, 2, 3, 7, 100] {
            let mut lines = LineSplitter::new(3);
            let mut found = Vec::new();
            for bytes in b"abc\nabcd\nabcdefgh\nx\n\nabcd".chunks(chunk) {
                lines.push(bytes);
                found.extend(std::iter::from_fn(|| lines.next_line(false)));
                assert!(lines.buffer.len() <= 3 + chunk, "an overlong line must not be buffered");
            }
            found.extend(std::iter::from_fn(|| lines.next_line(true)));
            let text = |line: InputLine| match line {
                InputLine::Complete(line) => String::from_utf8_lossy(&line).into_owned(),
                InputLine::TooLong => "too long".to_owned(),
            };
            let found: Vec<String> = found.into_iter().map(text).collect();
            assert_eq!(found, ["abc", "too long", "too long", "x", "", "too long"], "in chunks of {chunk}");
        }
    }
}
