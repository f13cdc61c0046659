//! Converts decimals between their bytes and their text.

use std::fmt;

use num_bigint::{BigInt, Sign};

use super::mismatch::Mismatch;
use crate::codec::confluent::varint;

/// The limits for a decimal. A few bytes of scale could otherwise become gigabytes of zeros.
pub(super) const MAX_SCALE: u64 = 255;
const MAX_BYTES: usize = 2_048;

/// The number `unscaled` × 10<sup>-`scale`</sup>.
pub(super) struct Decimal {
    unscaled: BigInt,
    pub(super) scale: i64,
}

impl Decimal {
    /// Reads a big-endian two's complement.
    pub(super) fn from_bytes(bytes: &[u8], scale: i64) -> Result<Self, Mismatch> {
        if bytes.len() > MAX_BYTES || scale.unsigned_abs() > MAX_SCALE {
            return Err(Mismatch::new(format_args!(
                "a decimal has more than {MAX_BYTES} bytes, or a scale beyond {MAX_SCALE}; use a `Vec<u8>` \
                 for this field"
            )));
        }
        Ok(Self { unscaled: BigInt::from_signed_bytes_be(bytes), scale })
    }

    pub(super) fn from_big_decimal(bytes: &[u8]) -> Result<Self, Mismatch> {
        let (unscaled, scale) = split_big_decimal(bytes)
            .ok_or_else(|| Mismatch::new("a `big-decimal` is malformed; check the producer"))?;
        Self::from_bytes(unscaled, scale)
    }

    /// Parses a text without an exponent. Keeps trailing zeros.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
        let mut digits = whole.strip_prefix(['+', '-']).unwrap_or(whole).bytes().chain(fraction.bytes());
        if text.len() > MAX_BYTES
            || fraction.len() as u64 > MAX_SCALE
            || !digits.all(|digit| digit.is_ascii_digit())
        {
            return None;
        }
        Some(Self { unscaled: [whole, fraction].concat().parse().ok()?, scale: fraction.len() as i64 })
    }

    /// Returns `None` if a digit would be lost.
    pub(super) fn rescale(self, precision: Option<u64>, scale: i64) -> Option<Self> {
        let factor = BigInt::from(10).pow(scale.abs_diff(self.scale).try_into().ok()?);
        if scale < self.scale && (&self.unscaled % &factor).sign() != Sign::NoSign {
            return None;
        }
        let unscaled = if scale < self.scale { self.unscaled / factor } else { self.unscaled * factor };
        let digits = unscaled.magnitude().to_string().len() as u64;
        precision.is_none_or(|precision| digits <= precision).then_some(Self { unscaled, scale })
    }

    pub(super) fn to_bytes(&self) -> Vec<u8> {
        self.unscaled.to_signed_bytes_be()
    }

    pub(super) fn to_fixed(&self, size: usize) -> Option<Vec<u8>> {
        let bytes = self.to_bytes();
        let padding = size.checked_sub(bytes.len()).filter(|_| size <= MAX_BYTES)?;
        let sign = if self.unscaled.sign() == Sign::Minus { 0xff } else { 0 };
        Some([vec![sign; padding], bytes].concat())
    }

    pub(super) fn to_big_decimal(&self) -> Vec<u8> {
        let unscaled = self.to_bytes();
        let mut bytes = Vec::new();
        varint::write_size(unscaled.len(), &mut bytes);
        bytes.extend(unscaled);
        varint::write(self.scale, &mut bytes);
        bytes
    }
}

/// Splits a `big-decimal`, which has the unscaled number as Avro `bytes`, and then the scale as an `int`.
pub(super) fn split_big_decimal(mut bytes: &[u8]) -> Option<(&[u8], i64)> {
    let length: usize = varint::read(&mut bytes)?.try_into().ok()?;
    let unscaled = bytes.split_off(..length)?;
    let scale = varint::read(&mut bytes)?;
    (bytes.is_empty() && length > 0).then_some((unscaled, scale))
}

impl fmt::Display for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let places = self.scale.unsigned_abs() as usize;
        if self.scale <= 0 {
            return write!(f, "{}", &self.unscaled * BigInt::from(10).pow(places as u32));
        }
        let digits = format!("{:0>width$}", self.unscaled.magnitude(), width = places + 1);
        let (whole, fraction) = digits.split_at(digits.len() - places);
        write!(f, "{}{whole}.{fraction}", if self.unscaled.sign() == Sign::Minus { "-" } else { "" })
    }
}
