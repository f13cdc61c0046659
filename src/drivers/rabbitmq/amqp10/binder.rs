//! Adds and removes the bindings of one queue, through RabbitMQ's management node (see `management.rs`).
//!
//! A *claimed* queue, from `Broker::claim`, is exclusive to the connection of its source. RabbitMQ refuses to bind it
//! from any other one, so a request that is refused for that reason is repeated on the source's connection.

use std::sync::Arc;

use fe2o3_amqp::types::primitives::Value;

use super::link::Slot;
use super::management::{Exchange, Management};
use super::names;
use super::request::{Request, Response, arguments, map};
use crate::broker::topology::BindingSpec;
use crate::error::{Error, ErrorKind, Result};

pub(super) struct Binder<'a, 'server> {
    pub(super) node: &'a mut Management<'server>,
    pub(super) queue: &'a str,
    /// The link of the source that has claimed the queue, if it belongs to this broker.
    pub(super) claim: Option<Arc<Slot>>,
}

impl Binder<'_, '_> {
    /// Returns false if the exchange is missing. Needs no permission to configure it.
    pub(super) async fn try_bind(&mut self, exchange: &str, pattern: &str) -> Result<bool> {
        self.try_declare(&BindingSpec::queue(self.queue, exchange, pattern)).await
    }

    async fn try_declare(&mut self, binding: &BindingSpec) -> Result<bool> {
        names::check_key(self.node.operation, &binding.key)?;
        let body = map([
            ("source", binding.source.as_str().into()),
            ("destination_queue", self.queue.into()),
            ("binding_key", binding.key.as_str().into()),
            ("arguments", arguments(&binding.arguments)?),
        ]);
        let response = self.send(Request { method: "POST", address: "/bindings".into(), body }).await?;
        let Err(refused) = response.body(self.node.operation) else { return Ok(true) };
        // The broker refuses a missing queue and a missing exchange with the same status. This returns `NotFound` for the
        // queue, and the text below identifies the exchange.
        self.node.describe(self.queue).await?;
        if refused.message().is_some_and(|text| text.starts_with("no exchange")) {
            Ok(false)
        } else {
            Err(refused)
        }
    }

    /// Binds to an exchange that windlass must not create.
    pub(super) async fn bind_existing(&mut self, exchange: &str, pattern: &str) -> Result<()> {
        self.declare(&BindingSpec::queue(self.queue, exchange, pattern)).await
    }

    /// Like [`bind_existing`](Self::bind_existing), with arguments.
    pub(super) async fn declare(&mut self, binding: &BindingSpec) -> Result<()> {
        if self.try_declare(binding).await? {
            return Ok(());
        }
        let text = format!(
            "exchange {:?} no longer exists; the application that owns it must declare it again",
            binding.source
        );
        Err(Error::new(ErrorKind::NotFound, self.node.operation).with_message(text))
    }

    /// Binds the queue, and first creates a missing exchange as a topic exchange. Returns `None` if the exchange existed,
    /// and otherwise the result of its declaration, which is `Foreign` if another program has created it in between.
    pub(super) async fn bind(&mut self, exchange: &str, pattern: &str) -> Result<Option<Exchange>> {
        if self.try_bind(exchange, pattern).await? {
            return Ok(None);
        }
        match self.node.declare_exchange(exchange, "topic").await? {
            Exchange::Forbidden(error) => Err(error),
            declared => self.bind_existing(exchange, pattern).await.map(|()| Some(declared)),
        }
    }

    pub(super) async fn unbind(&mut self, exchange: &str, pattern: &str) -> Result<()> {
        names::check_key(self.node.operation, pattern)?;
        let address = names::binding(self.queue, exchange, pattern);
        let response = self.send(Request { method: "DELETE", address, body: Value::Null }).await?;
        response.body(self.node.operation).map(drop)
    }

    async fn send(&mut self, request: Request) -> Result<Response> {
        // Only its own connection may bind a claimed queue. But a missing permission would end the session there, and
        // the queue with it. The broker checks permissions before ownership, so another connection tries first.
        let response = self.node.send(request.clone()).await?;
        match &self.claim {
            Some(slot) if response.is_locked() => slot.request(self.node.operation, request).await,
            _ => Ok(response),
        }
    }
}
