//! The rest of a body that is being read, with its numbers, lengths and limits.

use super::mismatch::Mismatch;
use super::types::Types;
use crate::codec::confluent::varint;

/// The limit for items without bytes, such as `null`, in the arrays of one body. Its size limits all other items.
const MAX_EMPTY_ITEMS: usize = 65_536;

/// The further fields without bytes that a body may have for each of its bytes.
const EMPTY_FIELDS_PER_BYTE: usize = 8;

/// The limit for the texts of the decimals in one body. A decimal of 2 bytes can have 257 as text.
const MAX_DECIMAL_MIB: usize = 128;

type Result<T> = std::result::Result<T, Mismatch>;

/// The form of dates and times for a type that does not ask for one.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Times {
    Numbers,
    /// ISO 8601, or the number if it is out of range.
    Text,
}

pub(super) struct Input<'a> {
    pub(super) types: &'a Types,
    pub(super) bytes: &'a [u8],
    /// The numbers of items and of fields without bytes that may still follow.
    pub(super) empty_items: usize,
    pub(super) empty_fields: usize,
    /// The bytes that the decimals so far have as text.
    decimal_bytes: usize,
    pub(super) times: Times,
    /// True once a type has got a date, a time, a decimal or a UUID without asking for a form.
    pub(super) has_used_default_form: bool,
}

pub(super) fn count_empty(left: &mut usize) -> Result<()> {
    let too_many = || {
        Mismatch::new(format_args!(
            "the record exceeds the limit of {MAX_EMPTY_ITEMS} empty items, such as `null` in an array; \
             check the producer"
        ))
    };
    *left = left.checked_sub(1).ok_or_else(too_many)?;
    Ok(())
}

impl<'a> Input<'a> {
    pub(super) fn new(types: &'a Types, bytes: &'a [u8], times: Times) -> Self {
        let empty_fields = bytes.len().saturating_mul(EMPTY_FIELDS_PER_BYTE).saturating_add(MAX_EMPTY_ITEMS);
        Self {
            types,
            bytes,
            empty_items: MAX_EMPTY_ITEMS,
            empty_fields,
            decimal_bytes: 0,
            times,
            has_used_default_form: false,
        }
    }

    pub(super) fn count_decimal(&mut self, text: &str) -> Result<()> {
        self.decimal_bytes += text.len();
        if self.decimal_bytes <= MAX_DECIMAL_MIB << 20 {
            return Ok(());
        }
        Err(Mismatch::new(format_args!(
            "the record's decimals need more than {MAX_DECIMAL_MIB} MiB as text; read them unconverted, as \
             `Vec<u8>` in a plain struct"
        )))
    }

    pub(super) fn long(&mut self) -> Result<i64> {
        varint::read(&mut self.bytes).ok_or_else(|| {
            Mismatch::new("the body is corrupt: a number is incomplete or too long; check the producer")
        })
    }

    pub(super) fn choice<T>(&mut self, choices: &'a [T], what: &str) -> Result<&'a T> {
        let index = self.long()?;
        let choice = usize::try_from(index).ok().and_then(|index| choices.get(index));
        choice.ok_or_else(|| {
            Mismatch::new(format_args!(
                "the {what} index {index} is out of range for this schema; check the producer"
            ))
        })
    }

    pub(super) fn take(&mut self, length: usize) -> Result<&'a [u8]> {
        let left = self.bytes.len();
        let taken = self.bytes.split_off(..length);
        taken.ok_or_else(|| {
            Mismatch::new(format_args!(
                "the body is truncated or corrupt: a value needs {length} bytes, but only {left} are left; \
                 check the producer"
            ))
        })
    }

    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        self.take(N)?.try_into().map_err(Mismatch::new)
    }

    pub(super) fn sized(&mut self) -> Result<&'a [u8]> {
        let length = self.long()?.try_into().map_err(|_| {
            Mismatch::new("the body is corrupt: a length is out of range; check the producer")
        })?;
        self.take(length)
    }

    pub(super) fn text(&mut self) -> Result<&'a str> {
        str::from_utf8(self.sized()?).map_err(|_| Mismatch::new("a string is not UTF-8; check the producer"))
    }
}
