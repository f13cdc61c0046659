//! Declares the exclusive queue of a source.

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

/// The exchange of one subscriber.
pub(in crate::drivers::rabbitmq) struct Topic {
    pub(super) name: String,
    /// True once the exchange had other settings. A durable fanout in its place would lock its owner out.
    is_foreign: AtomicBool,
    keys: Mutex<Vec<&'static str>>,
}

impl Topic {
    pub(in crate::drivers::rabbitmq) fn new(name: &str) -> Self {
        Self { name: name.to_owned(), is_foreign: AtomicBool::new(false), keys: Mutex::default() }
    }

    /// Returns the keys that [`prepare`](Self::prepare) has found.
    pub(in crate::drivers::rabbitmq) fn keys(&self) -> Vec<&'static str> {
        self.keys.lock().clone()
    }

    pub(in crate::drivers::rabbitmq) async fn prepare(&self, client: &Client) -> Result<()> {
        client.restorer().prepare_exchange(&self.name).await?;
        let keys = match self.find_type(client).await? {
            Some(kind) => vec![key_for_all_messages(&self.name, &kind)?],
            None => KEYS_FOR_ANY_TYPE.to_vec(),
        };
        *self.keys.lock() = keys;
        Ok(())
    }

    /// Creates a missing exchange as a durable fanout. Returns the type, if the broker shows it.
    async fn find_type(&self, client: &Client) -> Result<Option<String>> {
        let name = &self.name;
        if let Some(declared) = client.restorer().with_record(|record| record.exchange(name).cloned()) {
            // The keys would not suit it, and the binding would be gone once the conflict is.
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
            // The broker compares the type first.
            Some(_) => Some(fanout.kind),
            None if lacks_permission(&error) && !session.lacks_exchange(Via::Consuming, name).await? => None,
            None => return Err(error),
        };
        self.is_foreign.store(true, Ordering::Relaxed);
        Ok(kind)
    }
}

impl RabbitDriver {
    /// Consumes an exclusive queue. The first call creates that of `claim` or `subscribe`.
    pub(in crate::drivers::rabbitmq) async fn create_and_consume(&self) -> Result<()> {
        self.open(ConsumerMode::Free).await?;
        self.subscribe(1).await
    }

    /// Makes sure that an exclusive queue belongs to the connection of `channel`, before a consumer starts there.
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
                    // Fails if the queue is missing, so that the next attempt restores it with its bindings.
                    channel.call(operation, count(channel, &queue)).await?;
                }
                self.declare_exclusive(channel, operation).await
            }
        }
    }

    /// Fails, and closes the channel, if another queue has the name by now.
    pub(super) async fn declare_exclusive(&self, channel: &Channel, operation: &'static str) -> Result<()> {
        let queue = Object::Queue(match &self.access {
            Access::Declared(spec) => spec.clone(),
            _ => QueueSpec::exclusive(self.queue()),
        });
        channel.call(operation, queue.declare_on(channel, write_table(queue.arguments())?)).await
    }
}
