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
    /// Returns `Unknown` without a value.
    pub(crate) fn new(value: impl Into<Option<u64>>, is_estimate: bool) -> Self {
        value.into().map_or(Self::Unknown, if is_estimate { Self::Approximate } else { Self::Exact })
    }

    /// Returns another number with the same accuracy.
    pub(crate) fn with_value(self, value: u64) -> Self {
        Self::new(self.value().and(Some(value)), !self.is_exact())
    }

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

/// Exactly 0, the sum of no counts.
impl Default for Count {
    fn default() -> Self {
        Self::Exact(0)
    }
}

/// A sum has the accuracy of its least accurate part.
impl Add for Count {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        let sum = self.value().zip(other.value()).map(|(one, other)| one.saturating_add(other));
        Self::new(sum, !(self.is_exact() && other.is_exact()))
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
