//! The forms in which a logical value is offered to a Rust type that does not ask for one.

use std::collections::HashMap;

use uuid::Uuid;

use super::float;
use super::logical::Logical;
use super::mismatch::Scalar;
use super::types::{Kind, Type};

/// A hash of the type of a value, and of the fields that lead to it. The items of an array share their path.
pub(super) type Path = u64;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Form {
    /// The underlying Avro type, such as the number of a timestamp.
    Raw,
    Text,
    /// A decimal as an integer, or as a float if it has a fraction.
    Number,
    /// A decimal as a number, if an `f64` keeps all its digits.
    ExactNumber,
    /// A decimal for a float with this many binary digits.
    Float(u32),
}

impl Form {
    /// Converts the text of a decimal. Returns `None` if it has to stay a text.
    pub(super) fn number(self, text: &str) -> Option<Scalar> {
        let has_fraction = text.contains('.');
        let rounded = text.parse::<f64>().ok()?;
        let fits = match self {
            Self::Raw | Self::Text => false,
            Self::Number => true,
            Self::ExactNumber if has_fraction => {
                rounded.to_string() == text.trim_end_matches('0').trim_end_matches('.')
            }
            Self::ExactNumber => float::holds(f64::MANTISSA_DIGITS, text.parse().ok()?),
            Self::Float(digits) if has_fraction => {
                digits == f64::MANTISSA_DIGITS || float::narrow(rounded).is_some()
            }
            Self::Float(digits) => float::holds(digits, text.parse().ok()?),
        };
        if !fits || !rounded.is_finite() {
            None
        } else if has_fraction || matches!(self, Self::Float(_)) {
            Some(Scalar::Float(rounded))
        } else {
            text.parse().map(Scalar::Signed).or_else(|_| text.parse().map(Scalar::Unsigned)).ok()
        }
    }
}

/// The logical types that have the same forms.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Family {
    Time,
    ConnectTime,
    Decimal,
    ConnectDecimal,
    Uuid,
}

impl Family {
    /// Returns `None` for a type with only one form.
    pub(super) fn of(of: &Type) -> Option<Self> {
        match of.logical? {
            Logical::Opaque(_) => None,
            Logical::Uuid => matches!(of.kind, Kind::Fixed(_)).then_some(Self::Uuid),
            logical if logical.is_decimal() => {
                Some(if of.is_from_connect { Self::ConnectDecimal } else { Self::Decimal })
            }
            _ => Some(if of.is_from_connect { Self::ConnectTime } else { Self::Time }),
        }
    }
}

/// The form of each family.
#[derive(Clone, Copy)]
pub(super) struct Defaults {
    pub(super) times: Form,
    pub(super) decimals: Form,
    /// False if the types of Kafka Connect stay raw.
    pub(super) converts_connect: bool,
}

impl Defaults {
    pub(super) const TEXT: Self = Self { times: Form::Text, decimals: Form::Text, converts_connect: true };

    pub(super) fn form(self, family: Family) -> Form {
        match family {
            Family::ConnectTime | Family::ConnectDecimal if !self.converts_connect => Form::Raw,
            Family::Time | Family::ConnectTime => self.times,
            Family::Decimal | Family::ConnectDecimal => self.decimals,
            Family::Uuid => Form::Text,
        }
    }
}

/// The forms for one read of a body, and the values that were offered in it.
#[derive(Clone)]
pub(super) struct Forms {
    pub(super) defaults: Defaults,
    pub(super) chosen: HashMap<Path, Form>,
    /// Values that replace those of the body, to find out where a field ends up. The result of such a read is dropped.
    pub(super) markers: HashMap<Path, Scalar>,
    pub(super) offers: Vec<Offer>,
}

impl Forms {
    pub(super) fn new(defaults: Defaults) -> Self {
        Self { defaults, chosen: HashMap::new(), markers: HashMap::new(), offers: Vec::new() }
    }

    pub(super) fn form(&self, path: Path, family: Family) -> Form {
        self.chosen.get(&path).copied().unwrap_or(self.defaults.form(family))
    }
}

#[derive(Clone)]
pub(super) struct Offer {
    pub(super) path: Path,
    pub(super) family: Family,
    pub(super) form: Form,
    /// `None` for raw bytes and records.
    pub(super) value: Option<Scalar>,
    /// True if the value went into a buffer of serde, and not straight to its type.
    pub(super) is_buffered: bool,
}

impl Offer {
    /// Returns its size in memory.
    pub(super) fn size(&self) -> usize {
        match &self.value {
            Some(Scalar::Text(text)) => size_of::<Self>() + text.len(),
            _ => size_of::<Self>(),
        }
    }

    /// Returns the form to try for a type that has refused this one. `expected` is the type's description of itself.
    pub(super) fn next_form(&self, expected: &str) -> Option<Form> {
        // A struct also accepts a sequence, and would take each byte for a field.
        let takes_bytes = ["sequence", "array", "byte"].iter().any(|word| expected.contains(word));
        match (self.family, self.form) {
            (Family::Time | Family::ConnectTime, form) => (form == Form::Raw).then_some(Form::Text),
            (_, Form::Text) if takes_bytes => Some(Form::Raw),
            (Family::Decimal | Family::ConnectDecimal, Form::Text) => Some(match expected {
                "f32" => Form::Float(f32::MANTISSA_DIGITS),
                "f64" => Form::Float(f64::MANTISSA_DIGITS),
                _ => Form::Number,
            }),
            (Family::ConnectDecimal, Form::Number) => Some(Form::Raw),
            _ => None,
        }
    }

    /// Returns a value of the same form, which is different for each `index`. No body has such a text.
    pub(super) fn marker(&self, index: usize) -> Scalar {
        let number = index as u32 + 1;
        match (&self.value, self.family) {
            (Some(Scalar::Text(_)), Family::Uuid) => {
                Scalar::Text(Uuid::from_u128(number.into()).simple().to_string())
            }
            (Some(Scalar::Text(_)), _) => Scalar::Text(format!("0{number}")),
            (Some(Scalar::Float(_)), _) => Scalar::Float(number.into()),
            _ => Scalar::Signed(number.into()),
        }
    }
}
