//! The logical types of Avro, and the texts in which serde stores dates and times.

use std::fmt;

use jiff::civil::{Date, DateTime, Time};
use jiff::tz::Offset;
use jiff::{SignedDuration, Timestamp};

/// `nanos` is the length of the unit that a number counts.
#[derive(Clone, Copy)]
pub(super) enum Logical {
    Decimal {
        precision: Option<u64>,
        scale: i64,
    },
    /// Each value has its own scale.
    BigDecimal,
    /// Debezium's record of a scale and an unscaled number.
    VariableScaleDecimal,
    /// Bytes that encode numbers without a conversion, and must not be taken for text.
    Opaque(&'static str),
    Uuid,
    Date,
    Time {
        nanos: i128,
    },
    Timestamp {
        nanos: i128,
    },
    LocalTimestamp {
        nanos: i128,
    },
}

/// The units of time, with their lengths in nanoseconds.
pub(super) const UNITS: [(&str, i128); 3] = [("millis", 1_000_000), ("micros", 1_000), ("nanos", 1)];

const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
const SECOND: i128 = 1_000_000_000;
const DAY: i128 = 86_400 * SECOND;

/// The numbers with which Debezium writes PostgreSQL's `infinity` and `-infinity`. As nanoseconds, they would be real dates.
/// See <https://github.com/debezium/debezium/pull/7382>.
const INFINITIES: [i64; 4] = [i64::MAX, i64::MIN, 9_223_372_036_825_200_000, -9_223_372_036_832_400_000];

impl Logical {
    pub(super) fn is_decimal(self) -> bool {
        matches!(self, Self::Decimal { .. } | Self::BigDecimal | Self::VariableScaleDecimal)
    }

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
            Self::LocalTimestamp { .. } if INFINITIES.contains(&number) => None,
            Self::LocalTimestamp { nanos } => Some(at(nanos)?.to_string()),
            _ => None,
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
            _ => return None,
        };
        at.duration_since(EPOCH).as_nanos().div_euclid(unit).try_into().ok()
    }
}

impl fmt::Display for Logical {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (family, nanos) = match *self {
            Self::Decimal { precision: Some(precision), scale } => {
                return write!(f, "decimal({precision}, {scale})");
            }
            Self::Decimal { precision: None, scale } => return write!(f, "decimal(scale {scale})"),
            Self::BigDecimal => return f.write_str("big-decimal"),
            Self::VariableScaleDecimal => return f.write_str("VariableScaleDecimal"),
            Self::Opaque(name) => return f.write_str(name),
            Self::Uuid => return f.write_str("uuid"),
            Self::Date => return f.write_str("date"),
            Self::Time { nanos } => ("time", nanos),
            Self::Timestamp { nanos } => ("timestamp", nanos),
            Self::LocalTimestamp { nanos } => ("local-timestamp", nanos),
        };
        write!(f, "{family}-{}", UNITS.iter().find(|unit| unit.1 == nanos).map_or("", |unit| unit.0))
    }
}
