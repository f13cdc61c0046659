//! Imitates the direct replies of RabbitMQ.

use tokio::sync::oneshot;

use super::backend::Connection;
use crate::broker::backend::{Backend, Publish, Routed};
use crate::drivers::shared::calls::lost;
use crate::error::Result;
use crate::message::{DIRECT_REPLY_TO, Message};

impl Connection {
    pub(super) async fn call(&self, request: Routed<'_>) -> Result<Message> {
        let Routed { exchange, key, .. } = request;
        let message = request.message.with_reply_to(format!("{DIRECT_REPLY_TO}.memory"));
        let queues = self.memory.0.lock().route(exchange, key, message.headers())?;
        let (caller, reply) = oneshot::channel();
        let _call = self.memory.0.calls.add(&message, queues, caller);
        match exchange {
            "" => self.publish(Publish { queue: key, message, delay: None }).await?,
            _ => self.publish_to(Routed { message, ..request }).await?,
        }
        reply.await.map_err(|_| lost())
    }
}
