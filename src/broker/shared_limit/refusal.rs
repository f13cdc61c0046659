//! Decides when to ask a store again that has granted too few slots, and tells why it has.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::slots::Reply;
use crate::clock::after;
use crate::clock::backoff::Backoff;

/// The time before the next free slot at which a process asks again. It varies, so that the nearest one does not always win.
const LEAD: Backoff = Backoff::new(Duration::from_millis(140)).with_jitter(0.6);

/// The longest time between two requests while calls wait. A pause can be ended meanwhile, or the next slot be lost.
pub(super) const RECHECK: Duration = Duration::from_secs(10);

/// The last of the replies in a row that have granted too few slots.
pub(super) struct Refusal {
    pub(super) ask_again_at: Instant,
    /// The time of the last slot for this process, or of its first request.
    since: Instant,
    /// The next free slot, on the store's clock.
    next_slot: i64,
    /// The interval of a process with a higher rate that has taken a slot for which this one was waiting.
    rival: Option<Duration>,
}

impl Refusal {
    /// Returns `None` if the reply has all slots that were asked for.
    pub(super) fn of(reply: &Reply, earlier: Option<Self>) -> Option<Self> {
        let Reply { request, grant, granted_at, .. } = *reply;
        let lead = LEAD.delay(1, reply.refusal_seed?);
        let next_slot = grant.first + i64::from(grant.spaced) * request.interval;
        let paused_until = reply.local(grant.paused_until);
        let ask_again_at = reply.local(next_slot).checked_sub(lead).unwrap_or(granted_at).max(paused_until);

        // An earlier refusal says nothing if no call has waited since.
        let earlier = earlier.filter(|earlier| {
            reply.calls() == 0
                && paused_until <= granted_at
                && granted_at < after(earlier.ask_again_at, RECHECK)
        });
        let rival = earlier.as_ref().and_then(|earlier| {
            if next_slot <= earlier.next_slot {
                return earlier.rival;
            }
            let is_faster = (1..request.interval).contains(&grant.last_interval);
            is_faster.then(|| Duration::from_micros(grant.last_interval.unsigned_abs()))
        });
        Some(Self {
            ask_again_at: ask_again_at.min(after(granted_at, RECHECK)),
            since: earlier.map_or(granted_at, |earlier| earlier.since),
            next_slot,
            rival,
        })
    }

    pub(super) fn obstacle(&self, limit: &Arc<str>) -> Option<LimitObstacle> {
        self.rival.map(|interval| LimitObstacle::Rival {
            limit: Arc::clone(limit),
            interval,
            since: self.since,
        })
    }
}

/// The reason, other than its rate, why a limit grants no slot.
pub(crate) enum LimitObstacle {
    Pause {
        limit: Arc<str>,
        left: Duration,
        since: Instant,
    },
    /// A process with a higher rate never leaves the gap that this one needs.
    Rival {
        limit: Arc<str>,
        interval: Duration,
        since: Instant,
    },
}

impl fmt::Display for LimitObstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pause { limit, left, .. } => {
                write!(
                    f,
                    "the shared limit {limit:?} is paused for another {:.0} s",
                    left.as_secs_f64().ceil()
                )
            }
            Self::Rival { limit, interval, .. } => write!(
                f,
                "another client uses the shared limit {limit:?} at a higher rate (one call every {interval:.1?}), \
                 and is taking all the permits; set the same rate in all clients"
            ),
        }
    }
}
