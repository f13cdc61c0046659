//! Receives the direct replies to the requests of one channel.
//!
//! They need no queue and no permission. The broker sends them only to the channel that has published the request.

use std::sync::Arc;

use futures::StreamExt;
use lapin::Consumer;
use lapin::options::BasicConsumeOptions;
use lapin::types::FieldTable;
use tokio_util::task::AbortOnDropHandle;

use crate::clock::{Clock, SystemClock};
use crate::drivers::rabbitmq::connect::channel::Channel;
use crate::drivers::rabbitmq::message::received;
use crate::drivers::rabbitmq::rules::ReadFrom;
use crate::drivers::shared::calls::Calls;
use crate::error::Result;
use crate::message::DIRECT_REPLY_TO;

/// The consumer of replies, and the calls that wait for them.
pub(super) struct Replies {
    pub(super) calls: Arc<Calls>,
    task: AbortOnDropHandle<()>,
}

impl Replies {
    pub(super) async fn listen(channel: &Channel) -> Result<Self> {
        let options = BasicConsumeOptions { no_ack: true, ..BasicConsumeOptions::default() };
        let consume =
            channel.basic_consume(DIRECT_REPLY_TO.into(), "".into(), options, FieldTable::default());
        let consumer = channel.call("request", consume).await?;
        let calls = Calls::new();
        let listener = Listener(Arc::clone(&calls));
        Ok(Self { calls, task: AbortOnDropHandle::new(tokio::spawn(listener.run(consumer))) })
    }

    pub(super) fn is_listening(&self) -> bool {
        !self.task.is_finished()
    }
}

/// Fails the calls when it ends, also with its runtime.
struct Listener(Arc<Calls>);

impl Listener {
    async fn run(self, mut consumer: Consumer) {
        let from = ReadFrom { queue: DIRECT_REPLY_TO, has_dead_letters: false };
        // An error ends the channel. The connection or the publish that has caused it reports the reason.
        while let Some(Ok(delivery)) = consumer.next().await {
            self.0.answer(received(delivery, from).with_received_at(SystemClock.wall()));
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.0.fail(|()| true);
    }
}
