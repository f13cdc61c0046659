//! Describes a failure as a worker for Node would.

use bytes::Bytes;
use serde_json::Value;

use super::unicode;
use crate::source::Cause;

/// The number of failures that a job remembers without `stackTraceLimit`. Retries can go on for ever.
const MAX_FAILURES: usize = 100;

/// Returns the text for `failedReason`: the error of the handler, without the codes that a consumer puts before it.
pub(super) fn failed_reason(cause: &Cause) -> &str {
    let Some(detail) = cause.detail() else { return cause.code() };
    match detail.split_once(": ") {
        Some((_, error)) if cause.code().starts_with("retry_exhausted:") => error,
        _ => detail,
    }
}

/// The field `stacktrace`, which has a text for each failed attempt.
pub(super) struct StackTrace {
    pub(super) stored: Option<Bytes>,
    pub(super) limit: Option<usize>,
}

impl StackTrace {
    /// Returns the field with one more failure.
    pub(super) fn with(&self, cause: &Cause) -> String {
        let earlier = self.stored.as_ref().and_then(|stored| unicode::parse(stored).ok());
        let mut failures: Vec<Value> = earlier.unwrap_or_default();
        failures.push(cause.to_string().into());
        failures.drain(..failures.len().saturating_sub(self.limit.unwrap_or(MAX_FAILURES)));
        Value::Array(failures).to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::{Cause, StackTrace, failed_reason};

    #[test]
    fn the_reason_is_the_text_of_the_handler() {
        for (code, detail, expected) in [
            ("terminal", "card: declined", "card: declined"),
            ("retry_exhausted:3", "handler_error: card: declined", "card: declined"),
            ("retry_exhausted:3", "busy", "busy"),
        ] {
            assert_eq!(failed_reason(&Cause::new(code).with_detail(detail)), expected);
        }
        assert_eq!(failed_reason(&Cause::new("busy")), "busy");
    }

    #[test]
    fn the_latest_failures_are_kept() {
        let stack =
            |stored: &'static str, limit| StackTrace { stored: Some(stored.into()), limit }.with(&"c".into());
        assert_eq!(stack(r#"["a","b"]"#, None), r#"["a","b","c"]"#);
        assert_eq!(stack(r#"["a","b"]"#, Some(2)), r#"["b","c"]"#);
        assert_eq!(stack(r#"["a"]"#, Some(0)), "[]");
        assert_eq!(stack("null", None), r#"["c"]"#);
    }
}
