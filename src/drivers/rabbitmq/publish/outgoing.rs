//! Sends one message on a channel, and holds that channel until the broker has confirmed the message.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use lapin::options::BasicPublishOptions;
use lapin::types::ShortString;
use lapin::{BasicProperties, Confirmation};
use tokio_util::task::TaskTracker;

use super::replies::Replies;
use super::returns::Returns;
use crate::drivers::rabbitmq::connect::channel::Channel;
use crate::drivers::shared::publishing::window::Place;
use crate::message::Message;

/// The channel of a lane.
pub(super) struct Outlet {
    pub(in crate::drivers::rabbitmq) channel: Channel,
    /// Only an exchange returns some messages and routes others.
    pub(in crate::drivers::rabbitmq) returns: Option<Returns>,
    /// Only a lane of requests has them.
    pub(in crate::drivers::rabbitmq) replies: Option<Replies>,
}

impl Outlet {
    pub(super) fn is_open(&self) -> bool {
        self.channel.status().connected() && self.replies.as_ref().is_none_or(Replies::is_listening)
    }
}

/// A message that is ready to be sent.
pub(super) struct Outgoing {
    /// The exchange and the routing key.
    pub(in crate::drivers::rabbitmq) route: [ShortString; 2],
    pub(super) mandatory: bool,
    pub(in crate::drivers::rabbitmq) properties: BasicProperties,
    pub(in crate::drivers::rabbitmq) message: Message,
}

impl Outgoing {
    pub(in crate::drivers::rabbitmq) async fn send(
        self,
        outlet: Arc<Outlet>,
        _place: Arc<Place>,
    ) -> lapin::Result<Confirmation> {
        let Some(returns) = &outlet.returns else { return self.send_on(&outlet.channel).await };
        let (key, id, channel) =
            (self.route[1].clone(), self.properties.message_id().clone(), outlet.channel.clone());
        returns.confirm(key, id, async move { self.send_on(&channel).await }.boxed()).await
    }

    async fn send_on(self, channel: &Channel) -> lapin::Result<Confirmation> {
        let Self { route: [exchange, key], mandatory, properties, message } = self;
        let options = BasicPublishOptions { mandatory, immediate: false };
        let sent = channel.basic_publish(exchange, key, options, message.body(), properties);
        let confirmed = async { sent.await?.await }.await;
        confirmed.map_err(|error| channel.refusal().unwrap_or(error))
    }
}

/// A message that was sent. Dropping it leaves a task that waits for the confirmation.
pub(super) struct Sent<'a> {
    pub(in crate::drivers::rabbitmq) confirmation: Option<BoxFuture<'static, lapin::Result<Confirmation>>>,
    pub(super) given_up: &'a TaskTracker,
}

impl Sent<'_> {
    pub(in crate::drivers::rabbitmq) async fn confirmed(&mut self) -> lapin::Result<Confirmation> {
        let Some(confirmation) = &mut self.confirmation else { return Ok(Confirmation::NotRequested) };
        let result = confirmation.await;
        self.confirmation = None;
        result
    }
}

impl Drop for Sent<'_> {
    fn drop(&mut self) {
        if let (Some(work), Ok(runtime)) = (self.confirmation.take(), tokio::runtime::Handle::try_current()) {
            self.given_up.spawn_on(work.map(drop), &runtime);
        }
    }
}
