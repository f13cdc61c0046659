//! Keeps the *failing marker*: the empty queue `<queue>.wait.failing`, whose existence tells the tools (the CLI and the
//! dashboard) that a source retries all its messages.
//!
//! The broker's counters cannot show that. A retry is a publish to a wait queue (a queue with a TTL, in which it spends
//! its delay) and an ack. So is a delayed message that succeeds.
//!
//! The source never deletes the marker. It expires soon after its last declaration, so that it does not outlast a
//! recovery. While retries wait, each periodic check of the source renews it.
//!
//! | state | entered by | the marker is declared by |
//! |---|---|---|
//! | no streak | the start, or any ack | nothing |
//! | a streak without `waits_until` | a batch with a retry and no ack | a retry after `INTERVAL` |
//! | a streak with `waits_until` | that declaration | a retry, or a check before that time, once in each `INTERVAL` |

use std::time::{Duration, Instant};

use lapin::options::QueueDeclareOptions;
use lapin::types::AMQPValue;
use parking_lot::{Mutex, MutexGuard};

use crate::clock::backoff::LONGEST_RETRY_PAUSE;
use crate::clock::{Clock, SystemClock, after, within};
use crate::codec::queue::FAILING_MARKER;
use crate::drivers::rabbitmq::LOG;
use crate::drivers::rabbitmq::client::Client;
use crate::drivers::rabbitmq::connect::channel::Channel;
use crate::drivers::rabbitmq::message::{short, table, text};
use crate::engine::Action;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

const OPERATION: &str = "mark queue as failing";

/// The time for which retries must go on without an ack, and then the time between two declarations.
const INTERVAL: Duration = Duration::from_secs(20);

/// The marker's `x-expires`, which outlasts two of the engine's periodic checks, a minute apart. It cannot change,
/// because the broker refuses to declare a queue again with other arguments.
const EXPIRY_MILLIS: i64 = 150_000;

/// The timeout for the declaration. A batch of retries waits meanwhile.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The pause after a refusal, as for a missing permission, because the broker logs each one.
const LONG_PAUSE: Duration = Duration::from_secs(600);

/// The retries since the last ack.
#[derive(Clone, Copy)]
struct Streak {
    /// The time from which the marker may be declared again.
    next_declaration: Instant,
    /// The time until which a retry waits. `None` until the marker was declared.
    waits_until: Option<Instant>,
}

impl Streak {
    /// Returns true if the marker may be declared now, and then starts the next interval.
    fn take_turn(&mut self, now: Instant) -> bool {
        let is_due = self.next_declaration <= now;
        if is_due {
            self.next_declaration = after(now, INTERVAL);
        }
        is_due
    }
}

/// Decides when a source declares the marker, the queue whose name ends in [`FAILING_MARKER`]. `None` after an ack.
#[derive(Default)]
pub(super) struct FailingMarker(Mutex<Option<Streak>>);

impl FailingMarker {
    fn streak(&self) -> MutexGuard<'_, Option<Streak>> {
        self.0.lock()
    }

    /// Notes a batch, and returns true if the marker must be declared.
    pub(super) fn is_due<T>(&self, batch: &[(T, Action)], now: Instant) -> bool {
        let mut streak = self.streak();
        if batch.iter().any(|(_, action)| matches!(action, Action::Remove)) {
            *streak = None;
            return false;
        }
        let delays = batch.iter().filter_map(|(_, action)| match action {
            Action::Retry { delay, .. } => Some(*delay),
            _ => None,
        });
        let Some(delay) = delays.max() else { return false };
        let streak =
            streak.get_or_insert(Streak { next_declaration: after(now, INTERVAL), waits_until: None });
        let is_due = streak.take_turn(now);
        if is_due || streak.waits_until.is_some() {
            streak.waits_until = streak.waits_until.max(Some(after(now, delay.min(LONGEST_RETRY_PAUSE))));
        }
        is_due
    }

    /// Returns true if the marker must be declared again, because nothing was acked and retries still wait.
    pub(super) fn needs_renewal(&self, now: Instant) -> bool {
        self.streak().as_mut().is_some_and(|streak| streak.waits_until > Some(now) && streak.take_turn(now))
    }

    /// Declares the marker, which also restarts its expiry. A failure is only logged: the tools then cannot tell that
    /// the handlers fail, and the consumer logs those failures anyway.
    pub(super) async fn declare(&self, client: &Client, queue: &str) {
        let declared = within(&SystemClock, TIMEOUT, request(client, queue)).await;
        let Err(error) = declared.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, OPERATION))) else {
            return;
        };
        tracing::debug!(target: LOG, queue, error = %Escaped(Chain(&error)), "the tools cannot see that all calls fail");
        if error.kind() == ErrorKind::Refused
            && let Some(streak) = &mut *self.streak()
        {
            streak.next_declaration = after(SystemClock.now(), LONG_PAUSE);
        }
    }
}

async fn request(client: &Client, queue: &str) -> Result<()> {
    let name = short("the queue name", &format!("{queue}{FAILING_MARKER}"))?;
    let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    let arguments =
        table([("x-queue-type", text("classic")), ("x-expires", AMQPValue::LongLongInt(EXPIRY_MILLIS))]);
    client
        .on_channel(OPERATION, async |channel: &Channel| {
            channel.queue_declare(name, options, arguments).await
        })
        .await
        .map(drop)
}

#[test]
fn the_marker_is_renewed_until_the_last_retry_is_due_or_a_message_is_acked() {
    let start = SystemClock.now();
    let at = |seconds| after(start, Duration::from_secs(seconds));
    let message = crate::message::Message::new("");
    let retry = [((), Action::Retry { message, delay: Duration::from_secs(1_800) })];

    let marker = FailingMarker::default();
    assert!(!marker.is_due(&retry, at(0)) && !marker.needs_renewal(at(60)), "one burst is no outage");
    assert!(marker.is_due(&retry, at(100)));
    assert_eq!([160, 1_840, 1_900].map(|time| marker.needs_renewal(at(time))), [true, true, false]);

    assert!(marker.is_due(&retry, at(1_901)));
    assert!(!marker.is_due(&[((), Action::Remove)], at(1_902)) && !marker.needs_renewal(at(1_960)));
}
