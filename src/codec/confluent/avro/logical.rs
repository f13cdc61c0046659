//! Converts between the logical types of Avro and the texts in which serde stores decimals, dates and times.

use std::fmt;

use jiff::civil::{Date, DateTime, Time};
use jiff::tz::Offset;
use jiff::{SignedDuration, Timestamp};

/// `nanos` is the length of the unit that a number counts.
#[derive(Clone, Copy)]
pub(super) enum Logical {
    Decimal { precision: usize, scale: usize },
    Uuid,
    Date,
    Time { nanos: i128 },
    Timestamp { nanos: i128 },
    LocalTimestamp { nanos: i128 },
}

/// The units of time, with their lengths in nanoseconds.
pub(super) const UNITS: [(&str, i128); 3] = [("millis", 1_000_000), ("micros", 1_000), ("nanos", 1)];

const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
const SECOND: i128 = 1_000_000_000;
const DAY: i128 = 86_400 * SECOND;

impl Logical {
    /// Returns a date or a time in ISO 8601. Returns `None` if the number is out of range.
    pub(super) fn format_time(self, number: i64) -> Option<String> {
        let at = |unit: i128| {
            let nanos = i128::from(number) * unit;
            let (seconds, nanos) = ((nanos / SECOND).try_into().ok()?, (nanos % SECOND).try_into().ok()?);
            EPOCH.checked_add(SignedDuration::new(seconds, nanos)).ok()
        };
        match self {
            Self::Date => Some(at(DAY)?.date().to_string()),
            Self::Time { nanos } => {
                at(nanos).filter(|at| at.date() == EPOCH.date()).map(|at| at.time().to_string())
            }
            Self::Timestamp { nanos } => Some(format!("{}Z", at(nanos)?)),
            Self::LocalTimestamp { nanos } => Some(at(nanos)?.to_string()),
            Self::Decimal { .. } | Self::Uuid => None,
        }
    }

    /// Returns the number for a date or a time in ISO 8601, rounded down to the unit.
    pub(super) fn parse_time(self, text: &str) -> Option<i64> {
        // jiff ignores the parts of a text that its type lacks, such as the time after a date.
        let has_time = text.contains(':');
        let has_offset = text.split_once(':').is_some_and(|(_, rest)| rest.contains(['+', '-', '[']));
        let (at, unit) = match self {
            Self::Date if has_time => return None,
            Self::Time { .. } if text.contains(['+', '-']) => return None,
            Self::LocalTimestamp { .. } if !has_time || has_offset => return None,
            Self::Date => (text.parse::<Date>().ok()?.to_datetime(Time::MIN), DAY),
            Self::Time { nanos } => (EPOCH.date().to_datetime(text.parse().ok()?), nanos),
            // A `Timestamp` ends before 9999-12-31, which many databases use for "never".
            Self::Timestamp { nanos } => match text.strip_suffix('Z') {
                Some(utc) => (utc.parse().ok()?, nanos),
                None => (Offset::UTC.to_datetime(text.parse::<Timestamp>().ok()?), nanos),
            },
            Self::LocalTimestamp { nanos } => (text.parse().ok()?, nanos),
            Self::Decimal { .. } | Self::Uuid => return None,
        };
        at.duration_since(EPOCH).as_nanos().div_euclid(unit).try_into().ok()
    }
}

impl fmt::Display for Logical {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (family, nanos) = match *self {
            Self::Decimal { precision, scale } => return write!(f, "decimal({precision}, {scale})"),
            Self::Uuid => return f.write_str("uuid"),
            Self::Date => return f.write_str("date"),
            Self::Time { nanos } => ("time", nanos),
            Self::Timestamp { nanos } => ("timestamp", nanos),
            Self::LocalTimestamp { nanos } => ("local-timestamp", nanos),
        };
        write!(f, "{family}-{}", UNITS.iter().find(|unit| unit.1 == nanos).map_or("", |unit| unit.0))
    }
}

/// Returns the text of a decimal, from its digits as a big-endian two's complement. Returns `None` beyond 128 bits.
pub(super) fn format_decimal(bytes: &[u8], scale: usize) -> Option<String> {
    let sign = if bytes.first().is_some_and(|byte| *byte >= 0x80) { -1_i128 } else { 0 };
    let number =
        bytes.iter().try_fold(sign, |number, byte| Some(number.checked_mul(256)? | i128::from(*byte)))?;
    let digits = format!("{:0>width$}", number.unsigned_abs(), width = scale + 1);
    let (whole, fraction) = digits.split_at(digits.len() - scale);
    Some([if number < 0 { "-" } else { "" }, whole, if scale > 0 { "." } else { "" }, fraction].concat())
}

/// Returns the bytes of a decimal, as few as possible or `size`. Returns `None` if a digit would be lost.
pub(super) fn parse_decimal(
    text: &str,
    precision: usize,
    scale: usize,
    size: Option<usize>,
) -> Option<Vec<u8>> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let fraction = fraction.trim_end_matches('0');
    let has_digits = text.contains(|letter: char| letter.is_ascii_digit());
    if !has_digits || fraction.len() > scale || fraction.starts_with(['+', '-']) {
        return None;
    }
    let number: i128 = format!("{whole}{fraction:0<scale$}").parse().ok()?;
    let sign_bits = if number < 0 { number.leading_ones() } else { number.leading_zeros() } as usize;
    let needed = (128 - sign_bits) / 8 + 1;
    if number.unsigned_abs().to_string().len() > precision {
        return None;
    }
    let padding =
        size.map_or(Some(0), |size| size.checked_sub(needed).filter(|padding| *padding <= 1_024))?;
    let mut bytes = vec![if number < 0 { 0xff } else { 0 }; padding];
    bytes.extend(&number.to_be_bytes()[16 - needed..]);
    Some(bytes)
}
