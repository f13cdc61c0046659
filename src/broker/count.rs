//! A number of messages, with its accuracy.

use std::fmt;
use std::ops::Add;

/// A number of messages, as far as the broker knows it. It is displayed as `8`, `~8` or `?`.
///
/// ```
/// use windlass::overview::Count;
///
/// assert_eq!((Count::Exact(8) + Count::Approximate(40)).to_string(), "~48");
/// assert_eq!(Count::Exact(8) + Count::Unknown, Count::Unknown);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Count {
    /// The number at the time of the count.
    Exact(u64),
    /// An estimate, or a number that lags. Even 0 does not prove that there are no messages.
    Approximate(u64),
    /// The broker does not report the number.
    Unknown,
}

impl Count {
    /// Returns the number, unless it is unknown.
    pub fn value(self) -> Option<u64> {
        match self {
            Self::Exact(count) | Self::Approximate(count) => Some(count),
            Self::Unknown => None,
        }
    }

    /// Returns true if the number is neither approximate nor unknown.
    pub fn is_exact(self) -> bool {
        matches!(self, Self::Exact(_))
    }

    /// Returns a name for programs: `exact`, `approximate` or `unknown`.
    pub fn accuracy(self) -> &'static str {
        match self {
            Self::Exact(_) => "exact",
            Self::Approximate(_) => "approximate",
            Self::Unknown => "unknown",
        }
    }
}

/// A sum has the accuracy of its least accurate part.
impl Add for Count {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        let sum = self.value().zip(other.value()).map(|(one, other)| one.saturating_add(other));
        Accuracy::from(self).max(other.into()).of(sum)
    }
}

impl fmt::Display for Count {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(count) => f.pad(&count.to_string()),
            Self::Approximate(count) => f.pad(&format!("~{count}")),
            Self::Unknown => f.pad("?"),
        }
    }
}

/// The variant of a [`Count`], for the released types that have their numbers in public fields.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Accuracy {
    #[default]
    Exact,
    Approximate,
    Unknown,
}

impl Accuracy {
    pub(crate) fn of(self, count: impl Into<Option<u64>>) -> Count {
        match (self, count.into()) {
            (Self::Exact, Some(count)) => Count::Exact(count),
            (Self::Approximate, Some(count)) => Count::Approximate(count),
            _ => Count::Unknown,
        }
    }
}

impl From<Count> for Accuracy {
    fn from(count: Count) -> Self {
        match count {
            Count::Exact(_) => Self::Exact,
            Count::Approximate(_) => Self::Approximate,
            Count::Unknown => Self::Unknown,
        }
    }
}
