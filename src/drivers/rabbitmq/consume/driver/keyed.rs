//! Applies the settings of `create_keyed_queue`, and warns if the queue or its messages cannot keep that promise.
//!
//! A keyed queue is a quorum queue with a single active consumer, which handles the messages of each key in order. A
//! user who may not configure the queue cannot see its arguments, so several warnings rest on indirect signs.
//!
//! The queue's *profile* has its type, the broker's version, and in `declaration` its arguments, unless they are
//! hidden. For such a user, `create_keyed_queue` also declares a *marker*, an unused exchange whose existence says that
//! the queue is keyed. An *obstacle* is a visible setting that rules out a keyed queue.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Once, OnceLock};

use super::RabbitDriver;
use crate::drivers::rabbitmq::LOG;
use crate::drivers::rabbitmq::client::Client;
use crate::drivers::rabbitmq::consume::consumer_mode::ConsumerMode;
use crate::drivers::rabbitmq::consume::subscription::Token;
use crate::drivers::rabbitmq::inspect::profile::Profile;
use crate::engine::Findings;
use crate::error::Escaped;
use crate::message::Message;
use crate::source::{KeyFacts, RetryLimits};

/// What the source knows of the keys, and the warnings about them.
pub(in crate::drivers::rabbitmq) struct Keys {
    /// True if the queue was known as a keyed one when the source opened.
    are_expected: bool,
    /// True if only the arguments in the program's topology have made it one.
    are_optional: bool,
    /// True if nothing orders the keys, although the queue may be a keyed one whose arguments and marker are hidden.
    may_be_hidden: AtomicBool,
    /// The priority of the first message with a key.
    first_priority: OnceLock<Option<u8>>,
    priority_warning: Once,
    queue_warning: Once,
}

impl Keys {
    pub(in crate::drivers::rabbitmq) fn new(are_expected: bool) -> Self {
        Self {
            are_expected,
            are_optional: false,
            may_be_hidden: AtomicBool::new(false),
            first_priority: OnceLock::new(),
            priority_warning: Once::new(),
            queue_warning: Once::new(),
        }
    }

    /// Notes where the settings of the queue have come from.
    pub(super) fn of_queue(self, client: &Client, queue: &str) -> Self {
        let is_by_topology = client.has_declared(queue) && !client.has_created_keyed(queue);
        Self { are_optional: self.are_expected && is_by_topology, ..self }
    }

    pub(super) fn facts(&self) -> KeyFacts {
        KeyFacts {
            is_left_to_consumer: self.are_expected,
            are_optional: self.are_optional,
            ..KeyFacts::default()
        }
    }

    /// Notes that a quorum queue with hidden arguments has a single active consumer, as a keyed queue has.
    pub(super) fn note_hidden_single_consumer(&self, is_ordered: bool) {
        self.may_be_hidden.store(!is_ordered, Relaxed);
    }
}

impl RabbitDriver {
    /// Returns false if the queue has been replaced by one that does not suit its keys.
    fn is_keyed(&self, profile: &Profile) -> bool {
        self.keys.are_expected && profile.obstacle_to_keys().is_none()
    }

    /// Returns the mode of a consumer that must stay active.
    pub(super) fn fixed_mode(&self) -> ConsumerMode {
        if self.is_keyed(&self.setup().profile) { ConsumerMode::Keyed } else { ConsumerMode::Fixed }
    }

    /// Tells the engine what limits a retry that waits in this process, unsettled: the broker's `consumer_timeout`, and
    /// the queue's delivery limit. The delivery limit of a keyed queue is out of reach.
    pub(super) fn retry_limits(&self, profile: &Profile) -> RetryLimits {
        // A queue from `create_keyed_queue` has an `x-consumer-timeout` of ten years, which RabbitMQ reads from 3.12
        // on. From 4.3 on, a single active consumer of any quorum queue asks for that timeout itself.
        let has_long_timeout = match self.is_keyed(profile) {
            true => profile.is_since([3, 12, 0]),
            false => {
                profile.declaration.is_some() && profile.may_be_single() && profile.is_new_quorum_queue()
            }
        };
        RetryLimits {
            has_consumer_timeout: profile.has_consumer_timeout() && !has_long_timeout,
            safe_deliveries: profile.safe_deliveries().filter(|_| !self.is_keyed(profile)),
            ..RetryLimits::NONE
        }
    }

    /// Warns if the queue is no longer keyed, or has become so. A source decides that only when it opens.
    pub(super) fn check_keys(&self, findings: &mut Findings) {
        let profile = &self.setup().profile;
        match profile.obstacle_to_keys() {
            Some(obstacle) if self.keys.are_expected => findings.warn("keys", not_keyed(obstacle)),
            None if !self.keys.are_expected && profile.declaration.is_some() => findings.warn(
                "keys",
                "the queue has been replaced by a keyed one; restart the consumer, so that it keeps the order",
            ),
            _ => {}
        }
    }

    /// Warns once if a queue that should be keyed has no single active consumer. For a user who cannot see the
    /// arguments, the sign is a `basic.get` that succeeds, because such a queue refuses it.
    pub(super) fn warn_about_shared_queue(&self) {
        if self.keys.are_expected {
            let text = not_keyed("has no single active consumer");
            self.keys
                .queue_warning
                .call_once(|| tracing::warn!(target: LOG, queue = self.queue, "{}", Escaped(&text)));
        }
    }

    /// Warns once if messages with keys come from a queue that may be keyed, while nothing keeps their order.
    ///
    /// This has nothing to do with crashes: `crashes.is_wanted` is true if a `QueueConsumer` or a stream reads the
    /// source, and false for a tool such as `windlass move`, which needs no order.
    pub(super) fn warn_about_hidden_keys(&self, fetched: &[(Message, Token)]) {
        if self.keys.may_be_hidden.load(Relaxed)
            && self.crashes.is_wanted.load(Relaxed)
            && fetched.iter().any(|(message, _)| message.key().is_some())
        {
            self.keys.queue_warning.call_once(|| tracing::warn!(
                target: LOG, queue = self.queue,
                "messages with the same key can be handled out of order, because this user cannot see whether the \
                 queue is keyed; if it is, call `create_keyed_queue` before you open the source (see \
                 `docs/reference/rabbitmq.md`)"
            ));
        }
    }

    /// Warns at a stop that could use up a delivery limit which this user cannot see. A keyed source stops by closing
    /// its channel, and the broker counts that as a failed delivery for each unsettled message.
    pub(super) fn warn_about_hidden_limit(&self) {
        let setup = self.setup();
        let failures =
            self.lock().open().and_then(|open| open.failures().filter(|_| !open.acks.unsettled.is_empty()));
        if setup.profile.declaration.is_none() && failures >= Some(setup.profile.spare_deliveries()) {
            tracing::warn!(
                target: LOG, queue = self.queue, unsettled_deliveries = failures,
                "each shutdown requeues the prefetched messages and raises their delivery count, so the broker \
                 may eventually drop them; raise the queue's delivery limit (queues from `create_keyed_queue` or \
                 `windlass create` need no change)"
            );
        }
    }

    /// Warns once if messages with keys have different priorities. A quorum queue sorts by them, and so reorders a key.
    /// windlass refuses to publish such messages, but other publishers may.
    pub(super) fn warn_about_priorities(&self, fetched: &[(Message, Token)]) {
        if !self.keys.are_expected {
            return;
        }
        for (message, _) in fetched.iter().filter(|(message, _)| message.key().is_some()) {
            let priority = message.queued_priority();
            if priority != *self.keys.first_priority.get_or_init(|| priority) {
                self.keys.priority_warning.call_once(|| tracing::warn!(
                    target: LOG, queue = self.queue, id = message.id(),
                    "the messages of this keyed queue have different priorities, so the broker can reorder them; publish \
                     them without a priority"
                ));
            }
        }
    }
}

fn not_keyed(obstacle: &str) -> String {
    format!(
        "per-key ordering is not guaranteed, because the queue {obstacle}; replace it with a queue created \
         by `create_keyed_queue`"
    )
}
