//! Creates messages from the values that programs have at hand.

use bytes::Bytes;

use super::Message;

macro_rules! from {
    (|$body:ident| $bytes:expr; $($type:ty),+) => {
        $(impl From<$type> for Message {
            fn from($body: $type) -> Self {
                Self::new($bytes)
            }
        })+
    };
}

from!(|body| body; String, Vec<u8>, Bytes);
from!(|body| Bytes::copy_from_slice(body); &[u8], &Vec<u8>);
from!(|body| body.to_owned(); &str, &String);

impl<const N: usize> From<&[u8; N]> for Message {
    fn from(body: &[u8; N]) -> Self {
        body[..].into()
    }
}

#[cfg(feature = "json")]
impl From<&serde_json::Value> for Message {
    fn from(payload: &serde_json::Value) -> Self {
        Self::new(payload.to_string()).with_content_type("application/json")
    }
}

#[cfg(feature = "json")]
impl From<serde_json::Value> for Message {
    fn from(payload: serde_json::Value) -> Self {
        Self::from(&payload)
    }
}
