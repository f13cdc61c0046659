//! The known facts about a queue, and how it treats the messages that a consumer holds or returns.
//!
//! Most of this is about the *delivery limit*. A quorum queue counts the *unsettled deliveries* of each message, which
//! are those that ended without an ack, and drops or dead-letters it above the limit. A source also returns healthy
//! messages, as at a pause or a shutdown, and must not use up the limit with that. What counts depends on the queue:
//!
//! | queue | default limit | a lost channel counts | a requeue counts |
//! |---|---|---|---|
//! | classic | has no limit | no | no |
//! | quorum, RabbitMQ 3 | none | yes | yes |
//! | quorum, 4.0 to 4.2 | 20 | yes | yes |
//! | quorum, from 4.3 on | 20 | yes | no |
//!
//! Where requeues count, a source publishes a *copy* after a few, whose count starts at 0, and acks the original. A
//! policy can set a limit, too, and AMQP does not show policies. So the margins here are wide.

use crate::broker::topology::standard::DELIVERY_LIMIT;
use crate::drivers::rabbitmq::facts::keyed;
use crate::drivers::rabbitmq::facts::priorities::Levels;
use crate::drivers::rabbitmq::rules::declaration::{Declaration, Version};
use crate::drivers::rabbitmq::rules::has_exceeded_limit;
use crate::drivers::rabbitmq::rules::priority_guard::PriorityFacts;
use crate::message::Message;

/// The release in which quorum queues began to tell requeues from failures, to time out single consumers, and to
/// compact their log.
pub(in crate::drivers::rabbitmq) const NEW_QUORUM_QUEUES: Version = [4, 3, 0];

/// The delivery limit of RabbitMQ 4 for a queue that sets none.
const DEFAULT_DELIVERY_LIMIT: i64 = 20;

/// The number of counted requeues that leaves enough of that limit for lost connections. The RabbitMQ reference tells
/// operators to keep the limit of a policy above this number.
const SAFE_REQUEUES: i64 = 5;

/// The facts that [`inspect`](super::checks::inspect) has found. They never include policies.
#[derive(Clone, PartialEq)]
pub(in crate::drivers::rabbitmq) struct Profile {
    /// The type that the queue behaves like. For another product, see `of_other_product`.
    pub(in crate::drivers::rabbitmq) kind: Kind,
    /// False if a requeue is known not to count towards a delivery limit.
    pub(in crate::drivers::rabbitmq) counts_requeues: bool,
    /// True if the broker is not RabbitMQ, and its refusals are not RabbitMQ's either.
    pub(in crate::drivers::rabbitmq) is_other_product: bool,
    /// `None` if the broker does not reveal it, as to a user who may not configure the queue.
    pub(in crate::drivers::rabbitmq) declaration: Option<Declaration>,
    pub(in crate::drivers::rabbitmq) version: Option<Version>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::drivers::rabbitmq) enum Kind {
    Classic,
    Quorum,
    Unknown,
}

impl Profile {
    /// Returns the profile of a queue about which the broker has revealed nothing.
    pub(super) fn unknown(version: Option<Version>) -> Self {
        Self {
            kind: Kind::Unknown,
            counts_requeues: true,
            is_other_product: false,
            declaration: None,
            version,
        }
    }

    /// Returns the profile of a queue that a source creates for itself.
    pub(in crate::drivers::rabbitmq) fn exclusive(
        declaration: Declaration,
        version: Option<Version>,
    ) -> Self {
        Self {
            kind: Kind::Classic,
            counts_requeues: false,
            is_other_product: false,
            declaration: Some(declaration),
            version,
        }
    }

    /// Returns the profile of a queue on another product than RabbitMQ.
    ///
    /// LavinMQ ignores the type. Its queues are like classic ones, except that those with a delivery limit count each
    /// delivery, like the quorum queues of RabbitMQ 3. A policy can set such a limit, too.
    pub(super) fn of_other_product(mut declaration: Option<Declaration>) -> Self {
        let has_limit = declaration.as_ref().is_some_and(|known| known.delivery_limit().is_some());
        if let Some(known) = declaration.as_mut().filter(|_| !has_limit) {
            known.arguments.insert("x-queue-type", "classic");
        }
        let kind = if has_limit { Kind::Quorum } else { Kind::Classic };
        Self { kind, counts_requeues: true, is_other_product: true, declaration, version: None }
    }

    /// Returns true if another inspection is cheap: it can start from the known declaration, so the broker refuses and
    /// logs no command, unless the queue has changed.
    pub(in crate::drivers::rabbitmq) fn is_revealed(&self) -> bool {
        self.declaration.is_some() && !self.is_other_product
    }

    pub(in crate::drivers::rabbitmq) fn text(&self, argument: &str) -> Option<&str> {
        self.declaration.as_ref()?.text(argument)
    }

    pub(in crate::drivers::rabbitmq) fn delivery_limit(&self) -> Option<i64> {
        self.declaration.as_ref()?.delivery_limit()
    }

    /// Returns the delivery limit, if the arguments show that the queue dead-letters a message that exceeds it.
    pub(in crate::drivers::rabbitmq) fn dead_letter_limit(&self) -> Option<i64> {
        self.text("x-dead-letter-exchange").and(self.delivery_limit()).filter(|_| !self.is_unlimited())
    }

    /// Returns true if no message can reach a delivery limit, as far as the arguments show: in a classic queue of
    /// RabbitMQ, or with a limit as high as that of `create_queue`. On another product, a policy can limit any queue.
    pub(in crate::drivers::rabbitmq) fn is_unlimited(&self) -> bool {
        self.kind == Kind::Classic && !self.is_other_product
            || self.delivery_limit().is_some_and(|limit| limit >= DELIVERY_LIMIT)
    }

    /// Returns false if the queue is known to have no single active consumer.
    pub(in crate::drivers::rabbitmq) fn may_be_single(&self) -> bool {
        self.declaration.as_ref().is_none_or(Declaration::has_single_consumer)
    }

    /// Returns the reason why the queue cannot keep the order of each key (see `facts/keyed.rs`), if one is known. With
    /// hidden arguments, `None` does not prove that it can.
    pub(in crate::drivers::rabbitmq) fn obstacle_to_keys(&self) -> Option<&'static str> {
        match &self.declaration {
            Some(declaration) => keyed::obstacle(&declaration.arguments),
            None => (self.kind == Kind::Classic).then_some("is not a quorum queue"),
        }
    }

    /// Returns the priority levels of the queue, or `None` if the broker does not reveal them to this user.
    pub(in crate::drivers::rabbitmq) fn levels(&self) -> Option<Levels> {
        match &self.declaration {
            // LavinMQ ignores the type.
            Some(known) if self.is_other_product => Some(Levels::of_classic_queue(&known.arguments)),
            Some(known) => Some(Levels::of(&known.arguments, self.version)),
            None => (self.kind == Kind::Quorum).then(|| Levels::of_quorum_queue(self.version)),
        }
    }

    /// Returns true for a quorum queue of RabbitMQ 4.3 or later. A consumer can choose its own timeout there, and a
    /// policy can delay the messages that it returns.
    pub(in crate::drivers::rabbitmq) fn is_new_quorum_queue(&self) -> bool {
        self.kind == Kind::Quorum && self.is_since(NEW_QUORUM_QUEUES)
    }

    /// Returns true if the queue frees its log on disk only up to its oldest unacked message. Holding one message then
    /// keeps all later ones on the broker's disk.
    pub(in crate::drivers::rabbitmq) fn keeps_log_behind_oldest(&self) -> bool {
        self.kind == Kind::Quorum && self.is_before(NEW_QUORUM_QUEUES)
    }

    /// Returns false if the release is unknown, as does [`is_before`](Self::is_before).
    pub(in crate::drivers::rabbitmq) fn is_since(&self, release: Version) -> bool {
        self.version.is_some_and(|version| version >= release)
    }

    fn is_before(&self, release: Version) -> bool {
        self.version.is_some_and(|version| version < release)
    }

    /// Returns false for a classic queue of RabbitMQ 4.3 or later, which never takes a message back.
    pub(in crate::drivers::rabbitmq) fn has_consumer_timeout(&self) -> bool {
        self.kind != Kind::Classic || !self.is_since(NEW_QUORUM_QUEUES)
    }

    /// Returns true if the queue may report an exceeded `consumer_timeout` by ending the consumer, without a reason.
    pub(in crate::drivers::rabbitmq) fn cancels_late_consumers(&self) -> bool {
        self.has_consumer_timeout() && self.is_since(NEW_QUORUM_QUEUES)
    }

    /// Returns true if the queue puts a requeued message behind all others, unless a policy gives it a delivery limit.
    ///
    /// Before RabbitMQ 4.3, a quorum queue does that if it has no limit. That is the default before 4.0, and needs a
    /// negative limit from then on. So this reads the argument itself, whose sign `delivery_limit` hides.
    pub(in crate::drivers::rabbitmq) fn requeues_at_end(&self) -> bool {
        self.kind == Kind::Quorum
            && match self.declaration.as_ref().and_then(|queue| queue.number("x-delivery-limit")) {
                None => self.is_before([4, 0, 0]),
                Some(limit) => limit < 0 && self.is_before(NEW_QUORUM_QUEUES),
            }
    }

    /// Returns true if the queue delays a message that is requeued.
    pub(in crate::drivers::rabbitmq) fn delays_requeues(&self) -> bool {
        self.declaration.as_ref().is_some_and(Declaration::delays_requeues)
    }

    /// Returns true if the queue delays the messages of a closed channel, but not those that are requeued.
    pub(in crate::drivers::rabbitmq) fn delays_only_failures(&self) -> bool {
        self.text("x-delayed-retry-type") == Some("failed")
    }

    /// Returns the part of the delivery limit that a source may use up by itself, with requeues and closed channels:
    /// half of it, and at most `SAFE_REQUEUES`. The rest is left for crashes and lost connections.
    pub(in crate::drivers::rabbitmq) fn spare_deliveries(&self) -> u32 {
        (self.delivery_limit().unwrap_or(DEFAULT_DELIVERY_LIMIT) / 2).min(SAFE_REQUEUES) as u32
    }

    /// Returns three quarters of the delivery limit, unless the queue has none that a message can reach. From this
    /// count on, an ordered consumer gives up the order of a retry, and sends a copy to wait in the broker.
    pub(in crate::drivers::rabbitmq) fn safe_deliveries(&self) -> Option<u32> {
        let default = self.is_since([4, 0, 0]).then_some(DEFAULT_DELIVERY_LIMIT);
        let limit = self.delivery_limit().or(default).filter(|_| !self.is_unlimited())?;
        u32::try_from(limit).ok().map(|limit| (limit - limit.div_ceil(4)).max(1))
    }

    /// Returns the number of unsettled deliveries from which a requeue comes too close to the delivery limit, so that a
    /// copy replaces it: see `is_requeued_as_copy`.
    pub(in crate::drivers::rabbitmq) fn safe_requeues(&self) -> u32 {
        match self.counts_requeues {
            // Hidden arguments or a policy may set a limit of 1.
            true if self.is_other_product && self.kind == Kind::Classic => 1,
            true => self.spare_deliveries(),
            false => u32::MAX,
        }
    }
}

/// The result of inspecting a queue before a message with a priority is published to it.
pub(in crate::drivers::rabbitmq) enum Inspected {
    Queue { profile: Profile, is_keyed: bool },
    Stream,
}

impl PriorityFacts for Inspected {
    fn levels(&self) -> Option<Levels> {
        match self {
            Self::Queue { profile, .. } => profile.levels(),
            Self::Stream => Some(Levels::Stream),
        }
    }

    fn is_keyed(&self) -> bool {
        matches!(self, Self::Queue { is_keyed: true, .. })
    }

    fn is_hidden(&self) -> bool {
        !matches!(self, Self::Queue { profile, .. } if profile.is_revealed())
    }
}

/// Returns true if a copy must replace this message instead of a requeue.
///
/// RabbitMQ before 4.3 counts each requeue as an unsettled delivery. Later releases count requeues in
/// `x-acquired-count`, so that header shows that a requeue is free. There, a message gets a copy only if it
/// [has exceeded a limit](has_exceeded_limit) already, and a requeue could drop it. A copy is otherwise avoided,
/// because a crash before the ack leaves both messages in the queue.
pub(in crate::drivers::rabbitmq) fn is_requeued_as_copy(message: &Message, safe_requeues: u32) -> bool {
    match message.headers().get("x-acquired-count") {
        None => message.unsettled_deliveries() >= safe_requeues,
        Some(_) => has_exceeded_limit(message),
    }
}

#[test]
fn only_a_classic_queue_from_4_3_on_has_no_consumer_timeout() {
    let has_timeout = |(kind, version)| {
        Profile { kind, ..Profile::exclusive(Declaration::default(), version) }.has_consumer_timeout()
    };
    let (old, new) = (Some([4, 2, 9]), Some([4, 3, 0]));
    assert!(!has_timeout((Kind::Classic, new)));
    let others = [(Kind::Classic, old), (Kind::Classic, None), (Kind::Quorum, new), (Kind::Unknown, new)];
    assert!(others.into_iter().all(has_timeout));
}
