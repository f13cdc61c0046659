//! Keeps the parts of a message that headers and properties cannot express, so that a copy has them, too.
//!
//! For example, a handler sees a symbol as text, and a timestamp in whole seconds. A copy gets the received value, unless
//! the program has changed its header.

use bytes::Bytes;
use fe2o3_amqp::types::messaging::{
    AmqpValue, ApplicationProperties, Body, Footer, MessageAnnotations, Properties,
};
use fe2o3_amqp::types::primitives::Value;
use serde_amqp::{Error, to_vec};

use super::decode::decode;
use crate::message::Message;
use crate::message::amqp;

/// A section with no bytes.
const EMPTY_DATA: &[u8] = b"\x00\x53\x75\xa0\x00";

#[derive(Default)]
pub(super) struct Sections {
    pub(super) annotations: MessageAnnotations,
    pub(super) properties: Properties,
    pub(super) application: ApplicationProperties,
    /// `None` for one section with bytes.
    pub(super) body: Option<Body<Value>>,
    pub(super) footer: Option<Footer>,
}

impl Sections {
    /// Returns the sections that a received or imported message has kept.
    pub(super) fn of(message: &Message) -> Self {
        let encoded = message.metadata::<amqp::Properties>().and_then(|own| own.for_copies.sections.as_ref());
        let Some(Ok(kept)) = encoded.map(|encoded| decode(encoded)) else { return Self::default() };
        Self {
            annotations: kept.message_annotations.unwrap_or_default(),
            properties: kept.properties.unwrap_or_default(),
            application: kept.application_properties.unwrap_or_default(),
            body: Self::kind_of(&kept.body),
            footer: kept.footer,
        }
    }

    /// Returns as much of a body as a copy needs in addition to its bytes.
    pub(super) fn kind_of(body: &Body<Value>) -> Option<Body<Value>> {
        let empty = |value| Some(Body::Value(AmqpValue(value)));
        match body {
            Body::Empty => None,
            Body::Data(parts) if parts.len() == 1 => None,
            Body::Value(AmqpValue(Value::String(_))) => empty(Value::String(String::new())),
            Body::Value(AmqpValue(Value::Binary(_))) => empty(Value::Binary(Vec::new().into())),
            body => Some(body.clone()),
        }
    }

    /// Returns the sections as a message, or `None` if they are empty.
    pub(super) fn encode(&self) -> Result<Option<Bytes>, Error> {
        let Self { annotations, properties, application, body, footer } = self;
        let has_headers = !annotations.is_empty() || !application.is_empty();
        if !has_headers && *properties == Properties::default() && body.is_none() && footer.is_none() {
            return Ok(None);
        }
        Ok(Some(self.write(&[], &[EMPTY_DATA])?))
    }

    /// Encodes a whole message. `data` stands for a body of `None`.
    pub(super) fn write(&self, header: &[u8], data: &[&[u8]]) -> Result<Bytes, Error> {
        let mut start = header.to_vec();
        if !self.annotations.is_empty() {
            start.extend(to_vec(&self.annotations)?);
        }
        start.extend(to_vec(&self.properties)?);
        start.extend(to_vec(&self.application)?);
        let body = match &self.body {
            Some(Body::Value(value)) => vec![to_vec(value)?],
            Some(Body::Data(parts)) => parts.iter().map(to_vec).collect::<Result<_, _>>()?,
            Some(Body::Sequence(parts)) => parts.iter().map(to_vec).collect::<Result<_, _>>()?,
            Some(Body::Empty) | None => Vec::new(),
        };
        let footer = self.footer.as_ref().map(to_vec).transpose()?.unwrap_or_default();
        let mut all = vec![&start[..]];
        all.extend(body.iter().map(Vec::as_slice));
        all.extend(if body.is_empty() { data } else { &[] });
        all.push(&footer);
        Ok(all.concat().into())
    }
}
