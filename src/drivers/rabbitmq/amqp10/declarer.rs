//! Does the I/O of the restorer over AMQP 1.0, with requests to the management node.
//!
//! The *restorer* repeats the program's declarations after a lost connection. `restore/protocol.rs` has the contract that
//! this file implements.

use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt, ready};

use super::binder::Binder;
use super::connection::Server;
use super::exclusive::Claims;
use super::link::Link;
use super::management::{Access, Exchange, Management};
use super::names;
use crate::drivers::rabbitmq::restore::{Declared, Object, Protocol, Requests, Via};
use crate::error::{Error, ErrorKind, Result};

const OPERATION: &str = "restore";

pub(super) struct Declarer {
    pub(super) server: Arc<Server>,
    pub(super) claims: Arc<Claims>,
}

impl Protocol for Declarer {
    /// Each series of requests opens a new connection, so it depends on no earlier one.
    fn reconnect(&self) -> BoxFuture<'_, Result<()>> {
        ready(Ok(())).boxed()
    }

    fn requests(&self) -> Box<dyn Requests + '_> {
        Box::new(Session { node: Management::new(&self.server, OPERATION), claims: &self.claims })
    }
}

struct Session<'a> {
    node: Management<'a>,
    claims: &'a Claims,
}

impl Session<'_> {
    /// Checks the exclusive queue of `Broker::claim`, instead of declaring it. Such a queue belongs to the connection
    /// that creates it, so only its source can bring it back, by reconnecting. The restorer tries again after `Failed`.
    fn check_claim(&self, queue: &str) -> Declared {
        // Reading shows if the connection has ended.
        if self.claims.slot(queue).is_some_and(|slot| slot.with(Link::read_arrived).is_ok()) {
            return Declared::Done;
        }
        let text = format!("exclusive queue {queue:?} returns when its source reconnects");
        Declared::Failed(Error::new(ErrorKind::AlreadyClaimed, OPERATION).with_message(text))
    }

    async fn declare(&mut self, object: &Object) -> Result<Declared> {
        // True in the good case: the object has the settings that windlass asks for, or is not compared.
        let has_own_settings = match object {
            Object::Exchange(exchange) => {
                match self.node.declare_exchange(&exchange.name, &exchange.kind).await? {
                    Exchange::Own => true,
                    Exchange::Foreign { kind } if kind != exchange.kind => {
                        let text = format!(
                            "{object} has returned as a {kind} exchange, which does not match the patterns of \
                             `bind`; delete it, so that it can be created as a topic exchange again"
                        );
                        return Ok(Declared::OtherType(refused(text)));
                    }
                    Exchange::Foreign { .. } => false,
                    Exchange::Forbidden(error) => return Err(error),
                }
            }
            // Declares only a missing queue, so that an existing one needs no permission.
            Object::Queue(queue) => self.node.exists(&queue.name).await? || self.node.declare(queue).await?,
            Object::Binding(binding) => {
                let queue = binding.destination.name();
                let mut binder = Binder { node: &mut self.node, queue, claim: self.claims.slot(queue) };
                binder.bind_existing(&binding.source, &binding.key).await?;
                true
            }
        };
        if has_own_settings {
            return Ok(Declared::Done);
        }
        Ok(Declared::Conflict(refused(format!("{object} already exists with different settings"))))
    }

    async fn restore_one(&mut self, object: &Object) -> Result<Declared> {
        if let Object::Queue(queue) = object
            && queue.exclusive
        {
            return Ok(self.check_claim(&queue.name));
        }
        // A broker that is down, or that blocks all requests in a memory or disk alarm, says nothing about this object.
        // So those errors end the whole attempt, whereas a refusal below is recorded as the failure of this object.
        self.node.connect().await?;
        self.node.check_alarm()?;
        match self.declare(object).await {
            Err(error) if !matches!(error.kind(), ErrorKind::Disconnected | ErrorKind::Timeout) => {
                Ok(Declared::Failed(error.with_context("object", object.to_string())))
            }
            declared => declared,
        }
    }
}

fn refused(text: String) -> Error {
    Error::new(ErrorKind::Refused, OPERATION).with_message(text)
}

/// The management node gets one request at a time, so each call handles only the first item of its list, and the restorer
/// asks again for the rest. [`Via`] says which connection to use, and is ignored: only the bindings of a claim need a
/// particular one, and the [`Binder`] finds that.
impl Requests for Session<'_> {
    fn restore<'a>(&'a mut self, _: Via, objects: &'a [Object]) -> BoxFuture<'a, Result<Vec<Declared>>> {
        Box::pin(async move { Ok(vec![self.restore_one(&objects[0]).await?]) })
    }

    fn lacks_queues<'a>(&'a mut self, _: Via, queues: &'a [String]) -> BoxFuture<'a, Result<Vec<bool>>> {
        Box::pin(async move { Ok(vec![!self.node.exists(&queues[0]).await?]) })
    }

    fn lacks_exchange<'a>(&'a mut self, _: Via, exchange: &'a str) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            Ok(matches!(self.node.try_writing(names::exchange(exchange)).await?, Access::Missing))
        })
    }
}
