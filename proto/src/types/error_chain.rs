//! Formats an error and its causes for logs and API responses.

use std::error::Error;

/// Formats an error and all of its sources on one line, separated by colons.
///
/// Log this string instead of the error itself, because the JSON log format drops the sources.
pub fn error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |cause| (*cause).source()) {
        let message = cause.to_string();
        // The PostgreSQL driver's errors already include their source's message.
        if !text.ends_with(&message) {
            text.push_str(": ");
            text.push_str(&message);
        }
    }

    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct TestError(&'static str, #[source] Option<Box<TestError>>);

    #[test]
    fn repeated_cause_is_printed_once() {
        let wrap = |text, cause| TestError(text, Some(Box::new(cause)));
        let error = wrap("read failed", wrap("db error: permission denied", TestError("permission denied", None)));
        assert_eq!(error_chain(&error), "read failed: db error: permission denied");
    }
}
