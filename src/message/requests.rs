//! Turns messages into requests and replies.

use uuid::Uuid;

use super::Message;

/// The queue name that asks RabbitMQ for a direct reply. The receiver sees it with a suffix for the caller.
pub(crate) const DIRECT_REPLY_TO: &str = "amq.rabbitmq.reply-to";

/// Returns true for the address of a caller that waits for a direct reply. It is no queue.
pub(crate) fn is_reply_address(name: &str) -> bool {
    name.strip_prefix(DIRECT_REPLY_TO).is_some_and(|caller| caller.starts_with('.'))
}

/// Reads a reply address as Spring AMQP writes it, and returns the exchange and the routing key. `None` for a plain name.
///
/// The forms are `exchange/key`, `exchange/`, `/queue`, and each of them after a type such as `direct://`:
/// <https://docs.spring.io/spring-amqp/api/org/springframework/amqp/core/Address.html>.
pub(crate) fn split_reply_address(address: &str) -> Option<(&str, &str)> {
    // The broker's own address has Base64 in it.
    if is_reply_address(address) {
        return None;
    }
    let parts = match address.rsplit_once("://") {
        Some((_, rest)) => rest.split_once('/').unwrap_or((rest, "")),
        None => address.split_once('/')?,
    };
    (parts != ("", "")).then_some(parts)
}

impl Message {
    /// Gives the message a correlation id that no other call has. Its own one moves to a header.
    pub(crate) fn into_request(self) -> Self {
        let request = match self.own_conversation_id().map(str::to_owned) {
            Some(own) => self.with_header(Self::CORRELATION_ID, own),
            None => self,
        };
        request.with_correlation_id(Uuid::new_v4().to_string())
    }

    /// Returns the id by which the caller recognizes the reply to this message.
    pub(crate) fn call_id(&self) -> &str {
        self.correlation_id().unwrap_or_else(|| self.id())
    }

    pub(crate) fn into_reply_to(self, request: &Self) -> Self {
        self.with_correlation_id(request.call_id()).caused_by(request)
    }
}
