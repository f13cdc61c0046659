//! Finds out whether a queue is keyed, also for a user who may not see its arguments.
//!
//! A *keyed* queue keeps the order of each message key (see `facts/keyed.rs`), so its consumers and publishers must
//! know that. The arguments decide. But RabbitMQ reveals them only to a user who may configure the queue, and the
//! `Profile` of any other has no `declaration`. So `create_keyed_queue` also declares an unused exchange as a *marker*,
//! whose existence the others can test with a passive declaration.

use lapin::ExchangeKind;
use lapin::options::{ExchangeDeclareOptions, ExchangeDeleteOptions};
use lapin::types::{FieldTable, ShortString};

use super::profile::Profile;
use crate::drivers::rabbitmq::LOG;
use crate::drivers::rabbitmq::client::Client;
use crate::drivers::rabbitmq::connect::channel::Channel;
use crate::drivers::rabbitmq::connect::difference::Difference;
use crate::drivers::rabbitmq::message::short;
use crate::error::{Chain, ErrorKind, Escaped, Result};

/// Returns the name of the marker. It is a stored format, and has `.wait.` so that the permissions for retries cover
/// it.
///
/// `None` if it is too long for AMQP, or is a long non-ASCII name, for which an error of the broker could end the
/// connection.
fn marker_of(queue: &str) -> Option<ShortString> {
    let name = format!("{queue}.wait.keyed");
    short("the exchange name", &name).ok().filter(|_| Difference::is_safe_for(&name))
}

impl Client {
    /// Returns true if this program has called `create_keyed_queue` for the queue.
    pub(in crate::drivers::rabbitmq) fn has_created_keyed(&self, queue: &str) -> bool {
        self.restorer().with_record(|record| record.is_keyed(queue))
    }

    /// Returns true if a queue with this profile is known to be keyed.
    ///
    /// The profile takes precedence over the marker, which stays behind if someone replaces the queue without windlass.
    pub(in crate::drivers::rabbitmq) async fn is_keyed(
        &self,
        operation: &'static str,
        queue: &str,
        profile: &Profile,
    ) -> Result<bool> {
        if profile.obstacle_to_keys().is_some() {
            return Ok(false);
        }
        // Visible arguments without an obstacle are those of a keyed queue.
        if profile.declaration.is_some() || self.has_created_keyed(queue) {
            return Ok(true);
        }
        self.declare_marker(operation, queue, ExchangeDeclareOptions { passive: true, ..Default::default() })
            .await
    }

    /// Creates the marker of a queue whose arguments are known to keep the order, if the user may.
    pub(in crate::drivers::rabbitmq) async fn mark_keyed(
        &self,
        operation: &'static str,
        queue: &str,
    ) -> Result<()> {
        let options = ExchangeDeclareOptions { durable: true, internal: true, ..Default::default() };
        self.declare_marker(operation, queue, options).await.map(drop)
    }

    /// Deletes the marker of a queue, if it has one and the user may.
    pub(in crate::drivers::rabbitmq) async fn unmark_keyed(
        &self,
        operation: &'static str,
        queue: &str,
    ) -> Result<()> {
        let Some(marker) = marker_of(queue) else { return Ok(()) };
        let delete =
            async |channel: &Channel| channel.exchange_delete(marker, ExchangeDeleteOptions::default()).await;
        is_accepted(queue, self.on_channel(operation, delete).await).map(drop)
    }

    /// Returns true if the marker exists afterwards.
    async fn declare_marker(
        &self,
        operation: &'static str,
        queue: &str,
        options: ExchangeDeclareOptions,
    ) -> Result<bool> {
        let Some(marker) = marker_of(queue) else { return Ok(false) };
        let declare = async |channel: &Channel| {
            channel.exchange_declare(marker, ExchangeKind::Fanout, options, FieldTable::default()).await
        };
        is_accepted(queue, self.on_channel(operation, declare).await)
    }
}

/// Returns false if the marker or a permission for it is missing. That is no error, because the marker is optional. A
/// source that cannot tell whether its queue is keyed warns at the first message with a key.
fn is_accepted(queue: &str, reply: Result<()>) -> Result<bool> {
    match reply {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Refused) => {
            tracing::debug!(target: LOG, queue, error = %Escaped(Chain(&error)), "cannot use the marker of a keyed queue");
            Ok(false)
        }
        reply => reply.map(|()| true),
    }
}
