//! Declares the exclusive queue of a source.

use super::{Access, RabbitDriver};
use crate::broker::topology::QueueSpec;
use crate::drivers::rabbitmq::client::count;
use crate::drivers::rabbitmq::connect::channel::Channel;
use crate::drivers::rabbitmq::consume::ownership::Tenure;
use crate::drivers::rabbitmq::message::write_table;
use crate::drivers::rabbitmq::restore::Object;
use crate::error::Result;

impl RabbitDriver {
    /// Consumes an exclusive queue. The first call creates that of `claim` or `subscribe`.
    pub(in crate::drivers::rabbitmq) async fn occupy(&self) -> Result<()> {
        self.open(Tenure::Free).await?;
        self.subscribe(1).await
    }

    /// Makes sure that an exclusive queue belongs to the connection of `channel`, before a consumer starts there.
    pub(super) async fn own_queue(&self, channel: &Channel, operation: &'static str) -> Result<()> {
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
                    channel.answer(operation, bind).await?;
                }
                Ok(())
            }
            Access::Claimed | Access::Declared(_) => {
                if !self.state().is_claiming {
                    // Fails if the queue is missing, so that the next attempt restores it with its bindings.
                    channel.answer(operation, count(channel, &queue)).await?;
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
        channel.answer(operation, queue.declare_on(channel, write_table(queue.arguments())?)).await
    }
}
