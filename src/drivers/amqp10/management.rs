//! Describes, creates, binds and deletes queues, and finds out what the user may do.

use std::time::Duration;

use bytes::Bytes;
use fe2o3_amqp::frames::amqp::FrameBody;
use fe2o3_amqp::types::definitions::SenderSettleMode;
use fe2o3_amqp::types::messaging::message::DecodeIntoMessage;
use fe2o3_amqp::types::messaging::{AmqpValue, Body, MessageId, Properties};
use fe2o3_amqp::types::performatives::Attach;
use fe2o3_amqp::types::primitives::{Symbol, Value};
use serde_amqp::read::SliceReader;

use super::connection::{Server, in_time};
use super::description::{Description, arguments_for};
use super::errors::{ended, forbidden, in_alarm, is_forbidden, lost};
use super::names;
use super::wire::{REPLY_TO, Session, receiving, sending};
use crate::clock::{Clock, SystemClock};
use crate::drivers::rabbitmq_rules::{Counter, Depth, Wait, count_reliably, unanswered};
use crate::error::{Error, ErrorKind, Result};
use crate::queue::{dead_letter_queue, is_dead_letter_queue, missing};

/// The address of the node that takes HTTP requests in AMQP messages.
const NODE: &str = "/management";

/// The handle of the link that tests a permission. Requests have 0, and responses 1.
const PROBE: u32 = 2;

/// The result of opening a link.
pub(super) enum Access {
    Granted,
    Missing,
    Forbidden(Error),
}

/// A connection for the requests of one call. It reports no events.
pub(super) struct Management<'a> {
    server: &'a Server,
    pub(super) operation: &'static str,
    was_forbidden: bool,
    /// `None` at first and after an error, because the broker ends a session at a missing permission.
    session: Option<Session>,
}

impl<'a> Management<'a> {
    pub(super) fn new(server: &'a Server, operation: &'static str) -> Self {
        Self { server, operation, was_forbidden: false, session: None }
    }

    /// Sends the requests on the connection of a source, which has no link yet.
    pub(super) fn on(server: &'a Server, operation: &'static str, session: Session) -> Result<Self> {
        Ok(Self { session: Some(attach_to_node(session)?), ..Self::new(server, operation) })
    }

    /// Closes the links to the management node, and returns their session.
    pub(super) async fn into_session(mut self) -> Result<Session> {
        let mut session = self.session.take().ok_or_else(|| lost("the session has ended"))?;
        for handle in [0, 1] {
            in_time(self.operation, session.detach(handle)).await?;
        }
        Ok(session)
    }

    /// Returns true if a test of a permission has ended with [`Access::Forbidden`].
    pub(super) fn was_forbidden(&self) -> bool {
        self.was_forbidden
    }

    /// Connects now, and not with the first request.
    pub(super) async fn connect(&mut self) -> Result<()> {
        self.session = Some(self.take_session().await?);
        Ok(())
    }

    pub(super) async fn describe(&mut self, queue: &str) -> Result<Description> {
        match self.request("GET", names::queue(queue), Value::Null).await {
            Ok(response) if response.status == "404" => Err(missing(self.operation, queue)),
            Ok(response) => Description::read(queue, response.body(self.operation)?),
            // Any permission is enough, but the broker asks for `configure`.
            Err(error) if is_forbidden(&error) => {
                Err(forbidden(&format!("read access to queue '{queue}' refused for this user")))
            }
            Err(error) => Err(error),
        }
    }

    /// Counts the waiting messages. Asks again if the queue is slow.
    pub(super) async fn count(&mut self, queue: &str) -> Result<Depth> {
        self.connect().await?; // so that connecting is not timed
        let counted = count_reliably(self, self.operation, queue).await;
        counted.map_err(|error| match error.kind() {
            ErrorKind::Timeout => error.with_context("queue", queue),
            _ => error,
        })
    }

    /// Returns `None` while the broker refuses requests, as in a memory alarm. Consumers must still start, to end it.
    pub(super) async fn try_describe(&mut self, queue: &str) -> Result<Option<Description>> {
        match self.describe(queue).await {
            Err(error) if error.kind() == ErrorKind::Refused && error.is_transient() => Ok(None),
            found => found.map(Some),
        }
    }

    /// Creates a quorum queue. Succeeds if it exists with other settings.
    pub(super) async fn declare(&mut self, queue: &str) -> Result<()> {
        let dead_letters = (!is_dead_letter_queue(queue)).then(|| dead_letter_queue(queue));
        let body =
            map([("durable", true.into()), ("arguments", map(arguments_for(dead_letters.as_deref())))]);
        match self.request("PUT", names::queue(queue), body).await?.body(self.operation) {
            Err(refused) if !self.exists(queue).await? => Err(refused),
            _ => Ok(()),
        }
    }

    /// Creates a queue that ends with this connection. Returns `AlreadyClaimed` if any queue has the name.
    pub(super) async fn declare_exclusive(&mut self, queue: &str) -> Result<Description> {
        let arguments = map([("x-queue-type", "classic".into())]);
        let body = map([("exclusive", true.into()), ("durable", false.into()), ("arguments", arguments)]);
        let response = self.request("PUT", names::queue(queue), body).await?;
        if response.status == "409" || response.is_locked() {
            let text =
                "a queue with this name exists; use another name, or wait until its owner has closed it";
            return Err(Error::new(ErrorKind::AlreadyClaimed, self.operation).with_message(text));
        }
        Description::read(queue, response.body(self.operation)?)
    }

    /// Creates a wait queue. Succeeds if it exists with the arguments of another version.
    pub(super) async fn declare_wait_queue(&mut self, wait: &Wait<'_>) -> Result<()> {
        let arguments = map(wait.arguments(Value::Long, |text| text.into()));
        let body = map([("durable", true.into()), ("arguments", arguments)]);
        let response = self.request("PUT", names::queue(&wait.queue()), body).await?;
        match response.body(self.operation) {
            Err(error) if error.message().is_some_and(|text| text.contains("'x-delivery-limit'")) => Ok(()),
            declared => declared.map(drop),
        }
    }

    /// Creates the exchange of a topic, if it is missing.
    pub(super) async fn declare_topic(&mut self, topic: &str) -> Result<()> {
        let fanout = map([("type", "fanout".into()), ("durable", true.into())]);
        let response = self.request("PUT", names::exchange(topic), fanout).await?;
        if response.status == "409" {
            let text = format!(
                "exchange \"{topic}\" exists, and is not a durable fanout exchange; choose another topic, or use `bind`"
            );
            return Err(Error::new(ErrorKind::Refused, self.operation).with_message(text));
        }
        response.body(self.operation).map(drop)
    }

    pub(super) async fn delete(&mut self, queue: &str) -> Result<()> {
        self.change("DELETE", names::queue(queue), Value::Null).await
    }

    pub(super) async fn empty(&mut self, queue: &str) -> Result<()> {
        self.change("DELETE", names::queue(queue) + "/messages", Value::Null).await
    }

    /// Opens a session, whose window shows an alarm.
    pub(super) async fn ping(&mut self) -> Result<()> {
        if self.take_session().await?.accepts_transfers() { Ok(()) } else { Err(in_alarm(self.operation)) }
    }

    /// Binds first, because that needs no permission to configure the exchange.
    pub(super) async fn bind(&mut self, queue: &str, exchange: &str, pattern: &str) -> Result<()> {
        names::check_key(self.operation, pattern)?;
        let binding = binding(queue, exchange, pattern);
        let response = self.request("POST", "/bindings".into(), binding.clone()).await?;
        let Err(refused) = response.body(self.operation) else { return Ok(()) };
        self.describe(queue).await?;
        // All refusals have the same status.
        if !refused.message().is_some_and(|text| text.starts_with("no exchange")) {
            return Err(refused);
        }
        let topic = map([("type", "topic".into()), ("durable", true.into())]);
        let created = self.request("PUT", names::exchange(exchange), topic).await?;
        // With 409, another program has just created it with another type.
        if created.status != "409" {
            created.body(self.operation)?;
        }
        self.change("POST", "/bindings".into(), binding).await
    }

    pub(super) async fn bind_existing(&mut self, queue: &str, exchange: &str, pattern: &str) -> Result<()> {
        self.change("POST", "/bindings".into(), binding(queue, exchange, pattern)).await
    }

    pub(super) async fn unbind(&mut self, queue: &str, exchange: &str, pattern: &str) -> Result<()> {
        names::check_key(self.operation, pattern)?;
        self.change("DELETE", names::binding(queue, exchange, pattern), Value::Null).await
    }

    /// Needs no permission, because the broker looks for a queue before it checks one.
    pub(super) async fn exists(&mut self, queue: &str) -> Result<bool> {
        Ok(!matches!(self.try_writing(names::queue(queue)).await?, Access::Missing))
    }

    /// Opens a link to a queue or an exchange, and sends no message.
    pub(super) async fn try_writing(&mut self, address: String) -> Result<Access> {
        self.probe(sending(PROBE, Some(address))).await
    }

    /// Opens a link from a queue, and takes no message. This would delete an auto-delete queue.
    pub(super) async fn try_reading(&mut self, queue: &str) -> Result<Access> {
        self.connect().await?;
        self.probe(receiving(PROBE, names::queue(queue))).await.map_err(|error| match error.kind() {
            ErrorKind::Timeout => unanswered(self.operation, queue),
            _ => error,
        })
    }

    async fn probe(&mut self, link: Attach) -> Result<Access> {
        let mut session = self.take_session().await?;
        let probed = async {
            session.attach(Attach { name: "windlass-probe".to_owned(), ..link }).await?;
            session.detach(PROBE).await
        };
        match in_time(self.operation, probed).await {
            Ok(()) => {
                self.session = Some(session);
                Ok(Access::Granted)
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Access::Missing),
            Err(error) if is_forbidden(&error) => {
                self.was_forbidden = true;
                Ok(Access::Forbidden(error))
            }
            Err(error) => Err(error),
        }
    }

    async fn change(&mut self, method: &str, address: String, body: Value) -> Result<()> {
        self.request(method, address, body).await?.body(self.operation).map(drop)
    }

    async fn request(&mut self, method: &str, address: String, body: Value) -> Result<Response> {
        let mut session = self.take_session().await?;
        if !session.accepts_transfers() {
            return Err(in_alarm(self.operation));
        }
        let properties = Properties {
            message_id: Some(MessageId::Ulong(0)),
            to: Some(address),
            subject: Some(method.to_owned()),
            reply_to: Some(REPLY_TO.into()),
            ..Properties::default()
        };
        let mut payload = serde_amqp::to_vec(&properties).map_err(lost)?;
        payload.extend(serde_amqp::to_vec(&AmqpValue(body)).map_err(lost)?);
        session.queue_transfer(0, true, &mut Bytes::from(payload))?;
        let response = in_time(self.operation, Response::receive(&mut session)).await?;
        self.session = Some(session);
        Ok(response)
    }

    async fn take_session(&mut self) -> Result<Session> {
        if let Some(session) = self.session.take() {
            return Ok(session);
        }
        attach_to_node(self.server.open().await?.0)
    }
}

/// Opens the links for requests and for responses.
fn attach_to_node(mut session: Session) -> Result<Session> {
    let requests = Attach { snd_settle_mode: SenderSettleMode::Settled, ..sending(0, Some(NODE.into())) };
    for link in [requests, receiving(1, NODE.into())] {
        let properties = Some([(Symbol::from("paired"), Value::Bool(true))].into_iter().collect());
        session.queue(FrameBody::Attach(Attach { properties, ..link }))?;
    }
    session.queue_flow(1, 0, 100, false)?;
    Ok(session)
}

impl Counter for Management<'_> {
    async fn ask(&mut self, queue: &str) -> Result<Depth> {
        Ok(self.describe(queue).await?.count)
    }

    async fn round_trip(&mut self) -> Result<Duration> {
        let start = SystemClock.now();
        // A link without an address needs no permission. Opening and closing it takes two round trips.
        self.probe(sending(PROBE, None)).await?;
        Ok((SystemClock.now() - start) / 2)
    }
}

struct Response {
    status: String,
    body: Value,
}

impl Response {
    async fn receive(session: &mut Session) -> Result<Self> {
        let payload = loop {
            match session.next().await? {
                FrameBody::Transfer { payload, .. } => break payload,
                FrameBody::Detach(detach) => return Err(ended(detach.error.as_ref())),
                _ => {}
            }
        };
        let response = Body::<Value>::decode_message_from_reader(SliceReader::new(&payload)).map_err(lost)?;
        let body = if let Body::Value(AmqpValue(body)) = response.body { body } else { Value::Null };
        Ok(Self {
            status: response.properties.and_then(|properties| properties.subject).unwrap_or_default(),
            body,
        })
    }

    /// Returns true if the request was about the exclusive queue of another connection.
    fn is_locked(&self) -> bool {
        matches!(&self.body, Value::String(text) if text.starts_with("cannot obtain exclusive access"))
    }

    /// Returns the body of a success.
    fn body(self, operation: &'static str) -> Result<Value> {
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

fn binding(queue: &str, exchange: &str, pattern: &str) -> Value {
    map([
        ("source", exchange.into()),
        ("destination_queue", queue.into()),
        ("binding_key", pattern.into()),
        ("arguments", map([])),
    ])
}

fn map<'a>(entries: impl IntoIterator<Item = (&'a str, Value)>) -> Value {
    Value::Map(entries.into_iter().map(|(name, value)| (Value::from(name), value)).collect())
}
