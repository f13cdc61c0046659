//! Creates and binds the exclusive queue of a source.
//!
//! An exclusive queue belongs to the connection that has declared it, and the broker deletes it with that connection,
//! together with its messages and bindings. After a lost connection, it must not come back without its bindings, or the
//! source would look healthy and miss messages.
//!
//! The *restorer* (`restore.rs`) remembers what the program has declared and bound, and repeats that after a lost
//! connection. Whether it or this file creates the queue depends on the [`Access`]:
//!
//! | access | the program has called | first created by | created again by |
//! |---|---|---|---|
//! | `Subscribed` | `Broker::subscribe` | this file | this file, with its bindings to the [`Topic`] |
//! | `Claimed` | `Broker::claim` | this file | the restorer, which knows the calls of `bind` |
//! | `Declared` | `Broker::source`, after a topology | `Broker::declare` | the restorer, which knows the topology |
//!
//! `consumers.rs` calls this file in this order:
//!
//! 1. Before each channel of a subscriber, `Topic::prepare` makes sure that the exchange exists, and chooses the keys.
//! 2. Before each consumer, [`RabbitDriver::ensure_ownership`] declares the queue, and binds that of a subscriber with
//!    those keys. Each change of the prefetch starts a consumer, so this step must be idempotent.
//! 3. When the source closes, [`RabbitDriver::end`] checks with `declare_exclusive` that the queue is still ours, and
//!    deletes it.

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

/// The keys for an exchange whose type the broker does not reveal. `""` matches all messages of a fanout or a headers
/// exchange, and `#` those of a topic exchange. On a direct exchange, `""` matches those of `Broker::broadcast`.
const KEYS_FOR_ANY_TYPE: [&str; 2] = ["", "#"];

/// The exchange to which a source from `subscribe` listens. It may belong to another program, and have any type.
pub(in crate::drivers::rabbitmq) struct Topic {
    pub(super) name: String,
    /// True once the broker has refused to declare the existing exchange as a durable fanout, because of its settings or a
    /// missing permission. It is then never created here, because a durable fanout in its place would make the next
    /// declaration of its owner fail. It never becomes false again.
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
        // The restorer goes first, or `find_type` could create a fanout in place of an exchange that it is about to
        // restore.
        client.restorer().prepare_exchange(&self.name).await?;
        let keys = match self.find_type(client).await? {
            Some(kind) => vec![key_for_all_messages(&self.name, &kind)?],
            None => KEYS_FOR_ANY_TYPE.to_vec(),
        };
        *self.keys.lock() = keys;
        Ok(())
    }

    /// Creates a missing exchange as a durable fanout. Returns the type, or `None` if the broker does not reveal it.
    ///
    /// If the program's topology has the exchange, that gives the type. Otherwise, AMQP cannot ask for it. So this
    /// declares a fanout, and reads the type from the text of the broker's refusal.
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
        // `?` returns if the broker was not reached. The inner error is its refusal.
        let Err(error) = session.declare(Via::Consuming, &Object::Exchange(fanout.clone())).await? else {
            return Ok(Some(fanout.kind));
        };
        let refusal = Chain(&error).to_string();
        let kind = match Difference::in_refusal(&refusal) {
            Some(Difference { setting: "type", current: Current::Value(HeaderValue::Text(kind)) }) => {
                Some(kind)
            }
            // The type differs, but the text lacks it, as when the broker has cut it off.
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
    /// The first call creates the queue of `Broker::claim` or `Broker::subscribe`. They call this at once, so that their
    /// caller gets the error. `end` calls it if the source has no channel left on which to delete the queue.
    pub(in crate::drivers::rabbitmq) async fn create_and_consume(&self) -> Result<()> {
        self.open(ConsumerMode::Free).await?;
        // This starts an AMQP consumer, for any access, and so runs `ensure_ownership`.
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
                // `is_claiming` is true only for `Claimed`, and only until its first consumer has started.
                if !self.state().is_claiming {
                    // Only the first claim may create the queue here. Later, it would come back without its bindings, and
                    // miss messages. This passive declaration fails instead, and the next attempt restores both.
                    channel.call(operation, count(channel, &queue)).await?;
                }
                self.declare_exclusive(channel, operation).await
            }
        }
    }

    /// Declares the queue as exclusive. That creates a missing one without bindings, and changes nothing if this connection
    /// owns it already. Fails, and closes the channel, if another queue has the name by now.
    ///
    /// A passive declaration cannot replace this, because it also succeeds for a shared queue of the same name.
    pub(super) async fn declare_exclusive(&self, channel: &Channel, operation: &'static str) -> Result<()> {
        let queue = Object::Queue(match &self.access {
            Access::Declared(spec) => spec.clone(),
            _ => QueueSpec::exclusive(self.queue()),
        });
        channel.call(operation, queue.declare_on(channel, write_table(queue.arguments())?)).await
    }
}
