//! Creates and binds the exclusive queue of a source from `claim`, `subscribe` or a topology.
//!
//! An exclusive queue belongs to the connection that has declared it, and the broker deletes it with that connection,
//! together with its messages and bindings. So [`RabbitDriver::ensure_ownership`] runs before each consumer starts. Who
//! creates the queue again after a lost connection depends on the [`Access`]:
//!
//! | access | first created by | created again by |
//! |---|---|---|
//! | `Subscribed` | this file | this file, with its bindings to the [`Topic`] |
//! | `Claimed` | this file | the restorer, which knows the calls of `bind` |
//! | `Declared` | `Broker::declare` | the restorer, which knows the topology |
//!
//! [`RabbitDriver::end`] deletes the queue when the source closes.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::{Access, RabbitDriver};
use crate::broker::topology::{ExchangeSpec, QueueSpec, key_for_all_messages};
use crate::drivers::rabbitmq::client::Client;
use crate::drivers::rabbitmq::connect::channel::Channel;
use crate::drivers::rabbitmq::connect::count::count;
use crate::drivers::rabbitmq::connect::difference::{Current, Difference};
use crate::drivers::rabbitmq::connect::errors::lacks_permission;
use crate::drivers::rabbitmq::consume::consumer_mode::ConsumerMode;
use crate::drivers::rabbitmq::message::write_table;
use crate::drivers::rabbitmq::restore::{Object, Requests, Via};
use crate::error::{Chain, Error, ErrorKind, Result};
use crate::message::HeaderValue;

const OPERATION: &str = "subscribe";

/// The keys for an exchange whose type is hidden. On a direct exchange, the first one matches `broadcast`.
const KEYS_FOR_ANY_TYPE: [&str; 2] = ["", "#"];

/// The exchange to which a source from `subscribe` listens. It may belong to another program, and have any type.
pub(in crate::drivers::rabbitmq) struct Topic {
    pub(super) name: String,
    /// True once the exchange was found with other settings than ours. It is then never created here, because a durable
    /// fanout in its place would make the next declaration of its owner fail.
    is_foreign: AtomicBool,
    /// The binding keys that match all messages of the exchange. Empty until [`prepare`](Self::prepare) has succeeded.
    keys: Mutex<Vec<&'static str>>,
}

impl Topic {
    pub(in crate::drivers::rabbitmq) fn new(name: &str) -> Self {
        Self { name: name.to_owned(), is_foreign: AtomicBool::new(false), keys: Mutex::default() }
    }

    /// Returns the keys that [`prepare`](Self::prepare) has found.
    fn keys(&self) -> Vec<&'static str> {
        self.keys.lock().clone()
    }

    /// Makes sure that the exchange exists, and chooses the binding keys for its type. Runs before each new channel,
    /// because the exchange may have been replaced.
    pub(super) async fn prepare(&self, client: &Client) -> Result<()> {
        client.restorer().prepare_exchange(&self.name).await?;
        let keys = match self.find_type(client).await? {
            Some(kind) => vec![key_for_all_messages(&self.name, &kind)?],
            None => KEYS_FOR_ANY_TYPE.to_vec(),
        };
        *self.keys.lock() = keys;
        Ok(())
    }

    /// Creates a missing exchange as a durable fanout. Returns the type, if the broker shows it.
    ///
    /// AMQP cannot ask for the type. So this declares a fanout, and reads the type from the broker's refusal.
    async fn find_type(&self, client: &Client) -> Result<Option<String>> {
        let name = &self.name;
        if let Some(declared) = client.restorer().with_record(|record| record.exchange(name).cloned()) {
            // Fails while the broker has another type than the topology. The keys would not suit that exchange, and the
            // binding would be deleted with it when someone resolves the conflict.
            client.restorer().check_type(name)?;
            return Ok(Some(declared.kind));
        }
        let mut session = client.session(OPERATION);
        if self.is_foreign.load(Ordering::Relaxed) && session.lacks_exchange(Via::Consuming, name).await? {
            let text = format!(
                "exchange {name:?} no longer exists; `declare` it, or restart the application that declares \
                 it"
            );
            return Err(Error::new(ErrorKind::NotFound, OPERATION).with_message(text));
        }
        let fanout = ExchangeSpec::fanout(name);
        let Err(error) = session.declare(Via::Consuming, &Object::Exchange(fanout.clone())).await? else {
            return Ok(Some(fanout.kind));
        };
        let refusal = Chain(&error).to_string();
        let kind = match Difference::in_refusal(&refusal) {
            Some(Difference { setting: "type", current: Current::Value(HeaderValue::Text(kind)) }) => {
                Some(kind)
            }
            Some(Difference { setting: "type", .. }) => None,
            // The broker compares the type first, so it is a fanout that differs in another setting.
            Some(_) => Some(fanout.kind),
            // The user may not configure the exchange, but can still bind to it.
            None if lacks_permission(&error) && !session.lacks_exchange(Via::Consuming, name).await? => None,
            None => return Err(error),
        };
        self.is_foreign.store(true, Ordering::Relaxed);
        Ok(kind)
    }
}

impl RabbitDriver {
    /// Opens a channel, and starts a consumer with a prefetch of 1 on the exclusive queue.
    ///
    /// The first call creates the queue of `claim` or `subscribe`. They call this at once, so that their caller gets
    /// the error.
    pub(in crate::drivers::rabbitmq) async fn create_and_consume(&self) -> Result<()> {
        self.open(ConsumerMode::Free).await?;
        self.subscribe(1).await
    }

    /// Makes sure that an exclusive queue belongs to the connection of `channel`, before a consumer starts there.
    ///
    /// Returns `AlreadyClaimed` if another connection owns the name. That can be our own lost connection, until the
    /// broker notices the loss. Any refusal closes `channel`.
    pub(super) async fn ensure_ownership(&self, channel: &Channel, operation: &'static str) -> Result<()> {
        let queue = self.queue();
        match &self.access {
            Access::Shared => Ok(()),
            Access::Subscribed(topic) => {
                self.declare_exclusive(channel, operation).await?;
                for key in topic.keys() {
                    let exchange = topic.name.as_str().into();
                    let bind = channel.queue_bind(
                        (&*queue).into(),
                        exchange,
                        key.into(),
                        Default::default(),
                        Default::default(),
                    );
                    channel.call(operation, bind).await?;
                }
                Ok(())
            }
            Access::Claimed | Access::Declared(_) => {
                if !self.state().is_claiming {
                    // Only the first claim may create the queue here. Later, it would come back without its bindings, and
                    // miss messages. This passive declaration fails instead, and the next attempt restores both.
                    channel.call(operation, count(channel, &queue)).await?;
                }
                self.declare_exclusive(channel, operation).await
            }
        }
    }

    /// Declares the queue, which changes nothing if this connection owns it already. Fails, and closes the channel, if
    /// another queue has the name by now.
    pub(super) async fn declare_exclusive(&self, channel: &Channel, operation: &'static str) -> Result<()> {
        let queue = Object::Queue(match &self.access {
            Access::Declared(spec) => spec.clone(),
            _ => QueueSpec::exclusive(self.queue()),
        });
        channel.call(operation, queue.declare_on(channel, write_table(queue.arguments())?)).await
    }
}
