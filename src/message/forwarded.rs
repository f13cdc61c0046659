//! What a `Forward` needs to know about the messages that it sends, and about the one that causes them.

use std::time::SystemTime;

use twox_hash::XxHash3_128;
use uuid::Uuid;

use super::amqp::Properties;
use super::jitter::JitterSeed;
use super::recent::OF_DELIVERY;
use super::trace::{TRACE_PARENT, TRACE_STATE};
use super::{HeaderValue, Message};

/// A hash of a list of parts, which is the same in all processes.
#[derive(Default)]
pub(crate) struct Digest(Vec<u8>);

impl Digest {
    pub(crate) fn add(&mut self, part: impl AsRef<[u8]>) {
        // Without the length, the parts `a` and `bc` would equal `ab` and `c`.
        self.0.extend((part.as_ref().len() as u64).to_be_bytes());
        self.0.extend(part.as_ref());
    }

    pub(crate) fn finish(&self, namespace: &Uuid) -> Uuid {
        Uuid::new_v5(namespace, &self.0)
    }

    fn add_header(&mut self, name: &str, value: &HeaderValue) {
        self.add(name);
        match value.as_bytes() {
            Some(bytes) => self.add(bytes),
            None => self.add(format!("{value:?}")),
        }
    }
}

impl Message {
    /// Marks the message of a handler whose output is published after it returns. An inbox refuses such a message.
    pub(crate) fn before_forward(self) -> Self {
        Self { is_before_forward: true, ..self }
    }

    pub(crate) fn is_before_forward(&self) -> bool {
        self.is_before_forward
    }

    /// Returns the id, unless [`Message::new`] has made it up.
    pub(crate) fn chosen_id(&self) -> Option<&str> {
        let is_received = self.received_at != SystemTime::UNIX_EPOCH;
        (is_received || self.content.jitter_seed == JitterSeed::Id)
            .then(|| self.id())
            .filter(|id| !id.is_empty())
    }

    /// Returns a hash of all that can address or describe the work, apart from the id.
    pub(crate) fn content_digest(&self) -> [u8; 16] {
        // The SHA-1 of a large body would cost as much as its publish.
        let mut digest = Digest::default();
        digest.add(XxHash3_128::oneshot(self.body()).to_be_bytes());
        let properties = self.metadata::<Properties>();
        let route = self.route();
        for text in [
            self.content_type(),
            self.content_encoding(),
            self.correlation_id(),
            route.map(|route| &*route.exchange),
            route.map(|route| &*route.key),
            properties.and_then(|properties| properties.kind.as_deref()),
            properties.and_then(|properties| properties.app_id.as_deref()),
            properties.and_then(|properties| properties.reply_to.as_deref()),
        ] {
            digest.add(text.unwrap_or_default());
        }
        // The trace context names the span of one call.
        let is_lasting =
            |name: &str| !OF_DELIVERY.contains(&name) && ![TRACE_PARENT, TRACE_STATE].contains(&name);
        for (name, value) in self.headers().iter().filter(|(name, _)| is_lasting(name)) {
            digest.add_header(name, value);
        }
        XxHash3_128::oneshot(&digest.0).to_be_bytes()
    }
}
