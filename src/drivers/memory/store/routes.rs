//! Finds the queues that get a message from an exchange.

use std::borrow::Cow;
use std::collections::BTreeSet;

use super::{Queue, Store};
use crate::broker::topology::routing::{Routes, follow};
use crate::broker::topology::{BindingSpec, ExchangeSpec, QueueSpec};
use crate::codec::queue::missing_exchange;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Headers;

impl Store {
    /// Returns the queues that get a message that a program publishes.
    pub(crate) fn route(&self, exchange: &str, key: &str, headers: &Headers) -> Result<BTreeSet<String>> {
        match self.exchange(exchange) {
            None if !exchange.is_empty() => Err(missing_exchange("publish", exchange)),
            Some(spec) if spec.internal => {
                let text = format!("{spec} is internal; publish to an exchange that routes to it");
                Err(Error::new(ErrorKind::Refused, "publish").with_message(text).with_transient(false))
            }
            _ => {
                let mut queues = follow(self, exchange, key, headers).queues;
                // The default exchange takes any key for the name of a queue.
                queues.retain(|queue| self.queues.contains_key(queue));
                Ok(queues)
            }
        }
    }
}

impl Routes for Store {
    fn exchange(&self, name: &str) -> Option<&ExchangeSpec> {
        self.exchanges.get(name).map(|exchange| &exchange.spec)
    }

    fn queue(&self, name: &str) -> Option<&QueueSpec> {
        self.queues.get(name).and_then(Queue::spec)
    }

    fn bindings_from(&self, exchange: &str) -> Cow<'_, [BindingSpec]> {
        Cow::Borrowed(self.exchanges.get(exchange).map_or(&[], |exchange| &exchange.bindings))
    }

    fn bindings_of_queue(&self, queue: &str) -> Vec<BindingSpec> {
        self.exchanges.bindings().filter(|binding| binding.binds_queue(queue)).cloned().collect()
    }
}
