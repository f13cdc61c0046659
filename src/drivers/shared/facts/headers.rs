//! The types in which headers arrive.

use crate::error::{Error, ErrorKind, Result};
use crate::message::amqp::Properties;
use crate::message::{HeaderValue, Headers, Message};

/// The format in which a broker stores the values of headers.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum HeaderFormat {
    /// Any value, unchanged.
    #[default]
    Native,
    Amqp,
    Amqp10,
    /// As `engine::json` describes.
    Json,
    /// Like `Json`, but the broker cannot tell bytes from text.
    Kafka,
}

impl HeaderFormat {
    /// Refuses a message with a header that this format cannot hold.
    pub(crate) fn check(self, message: &Message) -> Result<()> {
        let invalid = message.headers().iter().find(|(_, value)| self != Self::Native && !is_finite(value));
        let Some((name, _)) = invalid else { return Ok(()) };
        Err(Error::new(ErrorKind::Invalid, "publish").with_message(format!(
            "the header `{name}` is not a finite number; this broker cannot store NaN or infinity, so send \
             the value as a string"
        )))
    }

    /// Returns a published message as it arrives.
    pub(crate) fn convert(self, published: &Message) -> Message {
        let message = published.as_sent();
        let message = match (self, published.metadata::<Properties>()) {
            (Self::Native | Self::Amqp | Self::Amqp10, Some(properties)) => {
                message.with_metadata(properties.clone().with_route(published.route()))
            }
            _ => message,
        };
        if matches!(self, Self::Native | Self::Amqp) || message.headers().is_empty() {
            return message;
        }
        let headers = self.convert_table(message.headers());
        message.with_headers(headers)
    }

    fn convert_table(self, table: &Headers) -> Headers {
        table.iter().map(|(name, value)| (name, self.convert_value(value))).collect()
    }

    fn convert_value(self, value: &HeaderValue) -> HeaderValue {
        use HeaderValue::{Bytes, Decimal, F32, F64, I8, I16, I32, List, RawText, Table, U8, U16, U32};
        match (value, self) {
            (Bytes(bytes) | RawText(bytes), Self::Kafka) => HeaderValue::text_or_bytes(bytes),
            (_, Self::Kafka) => Self::Json.convert_value(value),
            (Decimal { scale, value }, _) => F64(f64::from(*value) / 10_f64.powi((*scale).into())),
            (RawText(bytes), _) => Bytes(bytes.clone()),
            (List(list), _) => List(list.iter().map(|value| self.convert_value(value)).collect()),
            (Table(table), _) => Table(self.convert_table(table)),
            (F32(number), Self::Json) => F64(f64::from(*number)),
            (I8(_) | U8(_) | I16(_) | U16(_) | I32(_) | U32(_), Self::Json) => {
                value.as_i64().map_or_else(|| value.clone(), Into::into)
            }
            _ => value.clone(),
        }
    }
}

fn is_finite(value: &HeaderValue) -> bool {
    match value {
        HeaderValue::F32(number) => number.is_finite(),
        HeaderValue::F64(number) => number.is_finite(),
        HeaderValue::List(list) => list.iter().all(is_finite),
        HeaderValue::Table(table) => table.iter().all(|(_, value)| is_finite(value)),
        _ => true,
    }
}
