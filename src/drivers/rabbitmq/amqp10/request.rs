//! Sends requests to the management node, and reads its responses.
//!
//! The *management node* is an address at which RabbitMQ takes HTTP-like requests as AMQP messages. The property
//! `subject` has the method of a request, and the status of a response. It needs a pair of links with the same name, one
//! for each direction. `wire.rs` defines links and handles.
//!
//! All requests have the id 0, and responses are matched by their order alone. A request and a response must each fit
//! into one frame, because neither is split or joined here.

use std::collections::VecDeque;

use bytes::Bytes;
use fe2o3_amqp::frames::amqp::FrameBody;
use fe2o3_amqp::types::definitions::SenderSettleMode;
use fe2o3_amqp::types::messaging::message::DecodeIntoMessage;
use fe2o3_amqp::types::messaging::{AmqpValue, Body, MessageId, Properties};
use fe2o3_amqp::types::performatives::Attach;
use fe2o3_amqp::types::primitives::{Symbol, Value};
use serde_amqp::read::SliceReader;
use tokio::sync::oneshot;

use super::errors::{ended, in_alarm, lost};
use super::message::write_value;
use super::wire::{REPLY_TO, Session, receiving, sending};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Headers;

/// The address of the node that takes HTTP requests in AMQP messages.
const NODE: &str = "/management";

/// The credit for responses, which is never renewed.
const MAX_RESPONSES: u32 = 1 << 30;

/// Opens the link `handle` for requests, and the next one for responses.
pub(super) fn attach_to_node(session: &mut Session, handle: u32) -> Result<()> {
    let requests =
        Attach { snd_settle_mode: SenderSettleMode::Settled, ..sending(handle, Some(NODE.into())) };
    for link in [requests, receiving(handle + 1, NODE.into())] {
        let name = format!("windlass-management-{handle}");
        let properties = Some([(Symbol::from("paired"), Value::Bool(true))].into_iter().collect());
        session.queue(FrameBody::Attach(Attach { name, properties, ..link }))?;
    }
    session.queue_flow(handle + 1, 0, MAX_RESPONSES, false)
}

#[derive(Clone)]
pub(super) struct Request {
    pub(super) method: &'static str,
    pub(super) address: String,
    pub(super) body: Value,
}

impl Request {
    pub(super) fn queue(self, session: &mut Session, handle: u32) -> Result<()> {
        let properties = Properties {
            message_id: Some(MessageId::Ulong(0)),
            to: Some(self.address),
            subject: Some(self.method.to_owned()),
            reply_to: Some(REPLY_TO.into()),
            ..Properties::default()
        };
        let mut payload = serde_amqp::to_vec(&properties).map_err(lost)?;
        payload.extend(serde_amqp::to_vec(&AmqpValue(self.body)).map_err(lost)?);
        session.queue_transfer(handle, 0, true, &mut Bytes::from(payload))
    }
}

/// The unanswered requests on the session of a source. The broker answers them in order.
#[derive(Default)]
pub(super) struct OpenRequests {
    is_attached: bool,
    callers: VecDeque<oneshot::Sender<Result<Response>>>,
}

impl OpenRequests {
    /// The handle for requests; responses have the next one. These links stay attached when the source closes, and
    /// `Management` then uses the handles 0 and 1 of the same session. `handle_max` in `wire.rs` must allow both.
    const HANDLE: u32 = 3;

    /// Queues a request. An error means that the session is broken.
    pub(super) fn add(
        &mut self,
        session: &mut Session,
        operation: &'static str,
        request: Request,
    ) -> Result<oneshot::Receiver<Result<Response>>> {
        let (caller, response) = oneshot::channel();
        if !session.accepts_transfers() {
            let _ = caller.send(Err(in_alarm(operation))); // cannot fail, because `response` is alive
            return Ok(response);
        }
        if !self.is_attached {
            attach_to_node(session, Self::HANDLE)?;
            self.is_attached = true;
        }
        request.queue(session, Self::HANDLE)?;
        self.callers.push_back(caller);
        Ok(response)
    }

    /// Passes a response to the oldest caller.
    pub(super) fn complete(&mut self, payload: &[u8]) {
        if let Some(caller) = self.callers.pop_front() {
            let _ = caller.send(Response::read(payload)); // the caller may have stopped waiting
        }
    }
}

pub(super) struct Response {
    pub(super) status: String,
    body: Value,
}

impl Response {
    pub(super) async fn receive(session: &mut Session) -> Result<Self> {
        let payload = loop {
            match session.next().await? {
                FrameBody::Transfer { payload, .. } => break payload,
                FrameBody::Detach(detach) => return Err(ended(detach.error.as_ref())),
                _ => {}
            }
        };
        Self::read(&payload)
    }

    fn read(payload: &[u8]) -> Result<Self> {
        let response = Body::<Value>::decode_message_from_reader(SliceReader::new(payload)).map_err(lost)?;
        let body = if let Body::Value(AmqpValue(body)) = response.body { body } else { Value::Null };
        Ok(Self {
            status: response.properties.and_then(|properties| properties.subject).unwrap_or_default(),
            body,
        })
    }

    /// Returns true if the request was about the exclusive queue of another connection. Only the broker's text shows
    /// that. It is unrelated to the lock under which windlass creates queues.
    pub(super) fn is_locked(&self) -> bool {
        matches!(&self.body, Value::String(text) if text.starts_with("cannot obtain exclusive access"))
    }

    /// Returns the type of an existing exchange, if that is why its declaration has failed.
    pub(super) fn conflicting_type(&self) -> Option<&str> {
        let Value::String(text) = &self.body else { return None };
        let (_, kind) = text.strip_prefix("inequivalent arg 'type'")?.rsplit_once("but current is ")?;
        Some(kind.trim_matches('\''))
    }

    /// Returns the body of a success.
    pub(super) fn body(self, operation: &'static str) -> Result<Value> {
        let kind = match self.status.as_str() {
            "200" | "201" | "204" => return Ok(self.body),
            _ if self.is_locked() => ErrorKind::AlreadyClaimed,
            "404" => ErrorKind::NotFound,
            "503" => ErrorKind::Timeout,
            _ => ErrorKind::Refused,
        };
        let text = if let Value::String(text) = self.body { text } else { format!("status {}", self.status) };
        Err(Error::new(kind, operation).with_message(text))
    }
}

/// Converts the arguments of an exchange, a queue or a binding.
pub(super) fn arguments(arguments: &Headers) -> Result<Value> {
    let entries = arguments.iter().map(|(name, value)| Ok((name, write_value(name, value)?)));
    Ok(map(entries.collect::<Result<Vec<_>>>()?))
}

pub(super) fn map<'a>(entries: impl IntoIterator<Item = (&'a str, Value)>) -> Value {
    Value::Map(entries.into_iter().map(|(name, value)| (Value::from(name), value)).collect())
}
