//! Decides how freely a source may replace its consumer. Does no I/O.
//!
//! AMQP needs a new consumer for each new prefetch. But cancelling a consumer can delete an auto-delete queue, or pass
//! a queue with a single active consumer to another process.
//!
//! The decision rests on the *profile*: the queue's type and arguments, and the broker's version. Its `declaration` is
//! `None` for a user who may not configure the queue, because the broker hides the arguments from such a user.

use crate::drivers::rabbitmq::inspect::profile::{Kind, Profile};

/// How a source may end or replace its consumer. The last two variants last only until a test of the queue has decided.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ConsumerMode {
    /// The consumer can end at any time.
    Free,
    /// The queue is deleted without consumers. So an anchor, with a prefetch of 1 and the lowest priority, starts before
    /// the consumer ends.
    Anchored,
    /// The consumer is never cancelled without a successor. Its prefetch only grows, and requeued messages stay in the
    /// process. For a queue with a single active consumer, one on which an anchor would do harm, and one of unknown
    /// type.
    Fixed,
    /// Like `Fixed`, for a queue from `create_keyed_queue`. The prefetch never changes, and only closing ends the consumer.
    Keyed,
    /// A quorum queue that may have a single active consumer. The first fetch decides.
    FreeOrFixed,
    /// A classic queue that may have a single active consumer. The first message decides.
    AnchoredOrFixed,
}

impl ConsumerMode {
    /// Returns the mode on a queue, as far as its profile shows it. That does not tell `Keyed` from `Fixed`.
    pub(super) fn of(profile: &Profile, is_ordered: bool) -> Self {
        let Some(declaration) = &profile.declaration else {
            return match profile.kind {
                Kind::Classic => Self::AnchoredOrFixed,
                Kind::Quorum => Self::FreeOrFixed,
                Kind::Unknown => Self::Fixed,
            };
        };
        // An anchor cannot refuse its one message, so it requeues that every few seconds. A quorum queue then puts it
        // behind other returned messages, which breaks an order. With `x-delayed-retry-type`, it also delays it.
        let anchor_is_harmful = is_ordered && profile.kind != Kind::Classic || declaration.delays_requeues();
        match (declaration.has_single_consumer(), declaration.needs_consumer()) {
            (false, false) => Self::Free,
            (false, true) if !anchor_is_harmful => Self::Anchored,
            _ => Self::Fixed,
        }
    }

    /// Returns true if a requeue is known to break no promise of the queue.
    ///
    /// These are also the only modes that rule out a single active consumer, and `check.rs` and `RabbitDriver::facts`
    /// use it in that sense.
    pub(super) fn can_requeue(self) -> bool {
        matches!(self, Self::Free | Self::Anchored)
    }

    pub(super) fn is_fixed(self) -> bool {
        matches!(self, Self::Fixed | Self::Keyed)
    }
}

/// Returns true if a [fixed](ConsumerMode::Fixed) consumer can *hand over*: start a successor with a higher priority,
/// so that this source stays the active consumer with a new prefetch.
pub(super) fn can_hand_over(profile: &Profile) -> bool {
    let version = profile.version.unwrap_or_default();
    match profile.kind {
        // All consumers of such a queue are active, so there is no place to lose.
        _ if !profile.may_be_single() => true,
        // In earlier releases, the change can crash the queue.
        Kind::Classic => version >= [3, 11, 5] || ([3, 10, 13]..[3, 11, 0]).contains(&version),
        // Earlier releases ignore the priority. In later ones, a connection that is lost during the change stops the
        // queue until its node restarts.
        Kind::Quorum => ([4, 0, 0]..[4, 3, 0]).contains(&version),
        Kind::Unknown => false,
    }
}

/// Returns the priority with which a successor passes the standby consumers of other processes, which usually have 0.
pub(super) fn successor_priority(profile: &Profile) -> i32 {
    match profile.kind {
        _ if !profile.may_be_single() => 0,
        // In a classic queue, no priority displaces the active consumer, so the highest does no harm. The test consumer
        // in `prefetch.rs` must stay below it.
        Kind::Classic => i32::MAX,
        // In a quorum queue, a consumer with a higher priority takes over at any time. Other programs may rely on that,
        // so this is the lowest priority that works.
        Kind::Quorum | Kind::Unknown => 1,
    }
}
