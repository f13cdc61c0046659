//! Reads the refusal of a declaration whose exchange or queue exists with other settings.
//!
//! AMQP cannot ask for these settings, so the text of this error is how `inspect` and `subscribe` learn them.

use crate::error::{Chain, Error};
use crate::message::HeaderValue;

/// The longest name in bytes that is not ASCII and leaves room for a difference. An error with more than 255 bytes and
/// such characters ends the connection.
const LONGEST_UNICODE: usize = 32;

/// The first setting in which the broker has found a difference.
#[derive(Debug, PartialEq)]
pub(in crate::drivers::rabbitmq) struct Difference<'a> {
    pub(in crate::drivers::rabbitmq) setting: &'a str,
    pub(in crate::drivers::rabbitmq) current: Current,
}

/// The value that a setting has on the broker.
#[derive(Debug, PartialEq)]
pub(in crate::drivers::rabbitmq) enum Current {
    Absent,
    Value(HeaderValue),
    /// The broker cuts its errors at 255 bytes.
    CutOff,
}

impl<'a> Difference<'a> {
    pub(in crate::drivers::rabbitmq) fn in_refusal(refusal: &'a str) -> Option<Self> {
        let (setting, rest) = refusal.split_once("inequivalent arg '")?.1.split_once('\'')?;
        let current = match rest.rsplit_once(" but current is ") {
            Some((_, "none")) => Current::Absent,
            Some((_, value)) => parse(value).map_or(Current::CutOff, Current::Value),
            None => Current::CutOff,
        };
        Some(Self { setting, current })
    }

    /// Returns true if the broker can report a difference for this name without ending the connection.
    pub(in crate::drivers::rabbitmq) fn is_safe_for(name: &str) -> bool {
        name.is_ascii() || name.len() <= LONGEST_UNICODE
    }
}

/// Returns true if the exchange or queue exists with other settings. LavinMQ does not name the difference.
pub(in crate::drivers::rabbitmq) fn is_conflict(error: &Error) -> bool {
    let refusal = Chain(error).to_string();
    Difference::in_refusal(&refusal).is_some() || refusal.ends_with("' declared with other arguments")
}

/// Returns true if an exchange exists with another type.
pub(in crate::drivers::rabbitmq) fn is_type_conflict(error: &Error) -> bool {
    Difference::in_refusal(&Chain(error).to_string()).is_some_and(|found| found.setting == "type")
}

/// Reads `the value '5' of type 'long'`, or only `'5'`.
fn parse(current: &str) -> Option<HeaderValue> {
    let quoted = current.trim_start_matches("the value ").strip_prefix('\'')?.strip_suffix('\'')?;
    Some(match quoted.rsplit_once("' of type '").unwrap_or((quoted, "")) {
        (value, "longstr") => value.into(),
        (value @ ("true" | "false"), _) => HeaderValue::Bool(value == "true"),
        // The exchange type of a plugin has a second pair of quotes.
        (value, _) => value.parse().map_or_else(|_| value.trim_matches('\'').into(), HeaderValue::I64),
    })
}

#[test]
fn the_current_value_keeps_its_type() {
    for (end, current) in [
        ("current is none", Current::Absent),
        ("current is 'false'", Current::Value(false.into())),
        ("current is the value '5' of type 'long'", Current::Value(5_i64.into())),
        ("current is the value '5' of type 'longstr'", Current::Value("5".into())),
        ("current is ''x-random''", Current::Value("x-random".into())),
        ("current is the val...", Current::CutOff),
        ("curr...", Current::CutOff),
    ] {
        let refusal = format!("inequivalent arg 'a' for queue 'q' in vhost '/': received '1' but {end}");
        assert_eq!(Difference::in_refusal(&refusal), Some(Difference { setting: "a", current }));
    }
}
