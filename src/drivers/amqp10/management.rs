use fe2o3_amqp::frames::amqp::FrameBody;
use fe2o3_amqp::types::definitions::{Handle, Role};
use fe2o3_amqp::types::messaging::message::DecodeIntoMessage;
use fe2o3_amqp::types::messaging::{AmqpValue, Body, MessageId, Properties};
use fe2o3_amqp::types::performatives::Transfer;
use fe2o3_amqp::types::primitives::{Symbol, Value};
use serde_amqp::read::SliceReader;

use super::address;
use super::server::{Server, lost};
use super::wire::Session;
use crate::error::{Error, ErrorKind, Result};

/// A connection to the management node, which creates, describes and deletes queues.
///
/// The node takes HTTP requests in AMQP messages, over a pair of links.
pub(super) struct Management(Session);

impl Management {
    pub(super) async fn open(server: &Server) -> Result<Self> {
        let mut session = Session::open(server).await?;
        if !session.accepts_messages {
            let text = "the broker is short of memory or disk space, and accepts no requests";
            return Err(Error::new(ErrorKind::Refused, "manage").with_message(text));
        }
        let paired = || Some([(Symbol::from("paired"), Value::Bool(true))].into_iter().collect());
        session.attach(0, Role::Sender, "$me".into(), "/management".into(), paired()).await?;
        session.attach(1, Role::Receiver, "/management".into(), "$me".into(), paired()).await?;
        session.queue_flow(1, 0, 100, false)?;
        Ok(Self(session))
    }

    /// Sends a request about a queue. Returns the body of the response.
    pub(super) async fn request(&mut self, method: &str, queue: &str, body: Value) -> Result<Value> {
        let properties = Properties {
            message_id: Some(MessageId::Ulong(0)),
            to: Some(address(queue)),
            subject: Some(method.to_owned()),
            reply_to: Some("$me".into()),
            ..Properties::default()
        };
        let mut payload = serde_amqp::to_vec(&properties).map_err(lost)?;
        payload.extend(serde_amqp::to_vec(&AmqpValue(body)).map_err(lost)?);
        let performative = Transfer {
            handle: Handle(0),
            delivery_id: Some(0),
            delivery_tag: Some(vec![0].into()),
            message_format: Some(0),
            settled: Some(true),
            more: false,
            rcv_settle_mode: None,
            state: None,
            resume: false,
            aborted: false,
            batchable: false,
        };
        self.0.send(FrameBody::Transfer { performative, payload: payload.into() }).await?;
        let payload = loop {
            match self.0.next().await? {
                FrameBody::Transfer { payload, .. } => break payload,
                FrameBody::Detach(_) => return Err(Error::new(ErrorKind::Disconnected, "manage")),
                _ => {}
            }
        };
        let response = Body::<Value>::decode_message_from_reader(SliceReader::new(&payload)).map_err(lost)?;
        let body = if let Body::Value(AmqpValue(body)) = response.body { body } else { Value::Null };
        let kind = match response.properties.and_then(|properties| properties.subject).as_deref() {
            Some("200" | "201" | "204") => return Ok(body),
            Some("404") => ErrorKind::NotFound,
            _ => ErrorKind::Refused,
        };
        Err(Error::new(kind, "manage").with_context("queue", queue).with_source(body.to_string()))
    }

    pub(super) async fn close(self) -> Result<()> {
        self.0.close().await
    }
}
