//! An error as text, for logs and for answers.

use std::error::Error;

/// An error and all that caused it, in one line. Logs take this and not the error itself, of which their JSON would drop the causes.
pub fn chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |cause| (*cause).source()) {
        let said = cause.to_string();
        // PostgreSQL's client library repeats its source's text.
        if !text.ends_with(&said) {
            text.push_str(": ");
            text.push_str(&said);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Caused(&'static str, #[source] Option<Box<Caused>>);

    #[test]
    fn each_cause_is_said_once() {
        let caused = |text, cause| Caused(text, Some(Box::new(cause)));
        let error = caused("not read", caused("db error: no right", Caused("no right", None)));
        assert_eq!(chain(&error), "not read: db error: no right");
    }
}
