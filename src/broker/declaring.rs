//! Declares a topology.

use super::Broker;
use super::topology::{DECLARE, Topology};
use crate::error::Result;

/// # Topologies
impl Broker {
    /// Declares exchanges, queues and bindings. Succeeds if they exist already.
    ///
    /// Only [`QueueSpec::quorum`](crate::topology::QueueSpec::quorum) adds to what you describe: it has the settings and the
    /// dead-letter queue of [`create_queue`](Self::create_queue).
    ///
    /// Only on RabbitMQ over `amqp://`, and in memory. The [`topology`](crate::topology) module has an example.
    ///
    /// After a lost connection, the topology is [declared again](crate::guide::topologies#after-a-lost-connection) before
    /// sources resume. Further calls add to it, and [`unbind`](Self::unbind) and [`delete_queue`](Self::delete_queue)
    /// remove from it.
    ///
    /// # Errors
    ///
    /// - `Invalid` for a name or a combination of settings that RabbitMQ never accepts, and for a misspelt argument
    ///   such as `message-ttl`, which it would ignore. Nothing is declared then.
    /// - `Refused` if an object exists with other settings, or if the user lacks a permission.
    /// - `NotFound` if an end of a binding does not exist.
    /// - `AlreadyClaimed` if another connection has an exclusive queue with the same name.
    /// - `Unsupported` on other brokers.
    ///
    /// The call stops at the first error. Earlier objects stay, so call it again after the fix.
    #[doc(alias(
        "exchange_declare",
        "queue_declare",
        "exchange_bind",
        "create_exchange",
        "declare_topology"
    ))]
    pub async fn declare(&self, topology: &Topology) -> Result<()> {
        topology.check()?;
        self.call(DECLARE, |backend| backend.declare(topology)).await
    }

    /// Returns the virtual host in the URL of RabbitMQ, which is `/` if the URL has no path.
    ///
    /// `None` on other brokers, and if the broker was not opened by a URL.
    #[doc(alias = "vhost")]
    pub fn virtual_host(&self) -> Option<&str> {
        self.0.virtual_host.get().map(String::as_str)
    }

    pub(crate) fn set_virtual_host(&self, name: String) {
        self.0.virtual_host.get_or_init(|| name);
    }
}
