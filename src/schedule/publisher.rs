//! The task of a schedule: waits for each tick, and publishes it.
//!
//! Every replica publishes every tick with `publish_once`, and the queue drops all but the first. So a tick must have the
//! same deduplication key in all replicas and releases. Times of type `i64` are in milliseconds since the Unix epoch.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use super::calendar::{Calendar, HOUR, duration, length, millis};
use crate::broker::schedules::Definition;
use crate::broker::{Broker, Once};
use crate::clock::Clock;
use crate::clock::backoff::Backoff;
use crate::error::warnings::{WarningLimit, limited_warn};
use crate::error::{Chain, ErrorKind, Escaped, Result};
use crate::message::Message;

const LOG: &str = "windlass::schedule";

/// The longest sleep. Timers ignore a clock that is set, and stand still while a machine is suspended.
const MAX_SLEEP: Duration = Duration::from_secs(10);

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100));

/// The age up to which the latest tick still runs.
const CATCH_UP: i64 = 30 * 24 * HOUR;

/// The largest step back of the clock after which the schedule waits for the time at which it was.
const STEP_BACK: i64 = 24 * HOUR;

/// The age up to which a running process publishes every tick. So a busy moment skips none, and an outage causes no flood.
const GRACE: i64 = 10_000;

pub(super) struct Publisher {
    broker: Broker,
    clock: Arc<dyn Clock>,
    definition: Definition,
    cursor: Cursor,
    /// The only deduplication window that the queue accepts, if it has such a limit.
    fixed_window: Option<Duration>,
    /// The number of publishes that have failed since the last success.
    failures: u32,
    failure_warnings: WarningLimit,
    skip_warnings: WarningLimit,
}

impl Publisher {
    pub(super) async fn register(
        broker: Broker,
        definition: &Definition,
        calendar: Calendar,
    ) -> Result<Self> {
        let clock = broker.clock();
        let wall = clock.wall();
        let (registration, now) = (broker.register_schedule(definition, wall).await?, millis(wall));
        let Definition { queue, name, times, .. } = definition;
        tracing::info!(
            target: LOG, queue, schedule = name, times, next = calendar.first_after(now).map(text),
            "the schedule has started"
        );
        Ok(Self {
            cursor: Cursor::new(calendar, millis(registration.since), registration.fixed_window, now),
            fixed_window: registration.fixed_window,
            definition: definition.clone(),
            broker,
            clock,
            failures: 0,
            failure_warnings: WarningLimit::default(),
            skip_warnings: WarningLimit::default(),
        })
    }

    /// Runs until the broker is closed, or the calendar ends.
    pub(super) async fn run(mut self) {
        while let Some(tick) = self.wait_for_tick().await {
            let published = self.publish(tick).await;
            let Definition { queue, name, .. } = &self.definition;
            match published {
                Ok(()) => {
                    if self.failures > 0 {
                        tracing::info!(target: LOG, queue, schedule = name, "the schedule publishes again");
                    }
                    self.failures = 0;
                    self.cursor.advance();
                }
                Err(error) if error.kind() == ErrorKind::Closed => {
                    return tracing::info!(
                        target: LOG, queue, schedule = name, "the schedule has stopped, because its broker is closed"
                    );
                }
                Err(error) => {
                    limited_warn!(
                        self.failure_warnings, self.clock.now(), target: LOG, queue, schedule = name,
                        tick = text(tick), error = %Escaped(Chain(&error)),
                        "failed to publish a tick of the schedule; trying again"
                    );
                    self.failures = self.failures.saturating_add(1);
                    self.clock.sleep(RETRY_BACKOFF.delay(self.failures, 0)).await;
                }
            }
        }
    }

    async fn wait_for_tick(&mut self) -> Option<i64> {
        loop {
            let wall = self.clock.wall();
            if let Some(first) = self.cursor.skip_old(millis(wall)) {
                let Definition { queue, name, .. } = &self.definition;
                limited_warn!(
                    self.skip_warnings, self.clock.now(), target: LOG, queue, schedule = name, first = text(first),
                    "this process has skipped ticks of the schedule, because it could not publish in time, or its \
                     clock has jumped; unless another replica has published them, they do not run"
                );
            }
            let tick = self.cursor.next()?;
            let left = (UNIX_EPOCH + duration(tick)).duration_since(wall).unwrap_or_default();
            if left.is_zero() {
                return Some(tick);
            }
            // A controlled clock never jumps, and each wake-up would slow down a test that skips a year.
            let longest = if self.clock.controlled().is_some() { Duration::MAX } else { MAX_SLEEP };
            self.clock.sleep(left.min(longest)).await;
        }
    }

    async fn publish(&mut self, tick: i64) -> Result<()> {
        let Definition { queue, name, message, .. } = &self.definition;
        // An operator can change a fixed window, and the queue then refuses the old one.
        if self.failures > 0 && self.fixed_window.is_some() {
            let now = self.clock.wall();
            self.fixed_window = self.broker.register_schedule(&self.definition, now).await?.fixed_window;
        }
        let tick = text(tick);
        let id = format!("{name}@{tick}");
        let window = self.fixed_window.unwrap_or_else(|| self.cursor.window());
        let once = Once::new(format!("windlass-tick:{id}"), window);
        let message = message.clone().with_id(id).with_header(Message::TICK, tick);
        self.broker.publish_once(queue, message, once).await.map(drop)
    }
}

/// Returns a time as RFC 3339. It is a part of the deduplication key, so the format must not change.
fn text(time: i64) -> String {
    let moment = UNIX_EPOCH + duration(time);
    match time % 1_000 {
        0 => humantime::format_rfc3339_seconds(moment).to_string(),
        _ => humantime::format_rfc3339_millis(moment).to_string(),
    }
}

/// Decides which tick this process publishes next. Does no I/O, and reads no clock.
struct Cursor {
    calendar: Calendar,
    /// All ticks up to this time are published, or permanently skipped.
    done: i64,
    /// The first two ticks after `done`.
    next: Option<i64>,
    following: Option<i64>,
}

impl Cursor {
    /// Begins just before the latest tick, because no process may have published it. Begins at `now` if that tick is too
    /// old, or is not after `since`, the first start of the schedule in any process.
    fn new(calendar: Calendar, since: i64, fixed_window: Option<Duration>, now: i64) -> Self {
        // Publishing that tick again is safe only while the queue still remembers its deduplication key. So this goes back
        // by half of a fixed window at most, and leaves the other half for clock skew and slow publishes.
        let catch_up = fixed_window.map_or(CATCH_UP, |window| CATCH_UP.min(length(window) / 2));
        let latest = calendar.last_between(since.max(now - catch_up), now);
        let mut cursor = Self { calendar, done: now, next: None, following: None };
        cursor.move_to(latest.map_or(now, |tick| tick - 1));
        cursor
    }

    fn move_to(&mut self, done: i64) {
        self.done = done;
        self.next = self.calendar.first_after(done);
        self.following = self.next.and_then(|next| self.calendar.first_after(next));
    }

    /// Moves past the ticks that are too old to run at `now`. Returns the first of them, if there are any.
    fn skip_old(&mut self, now: i64) -> Option<i64> {
        // If the clock is set back, the cursor stays, so that no tick is repeated. But if the clock was days ahead, that
        // would silence the schedule for as long, so the cursor follows it then.
        if self.done > now + STEP_BACK {
            self.move_to(now);
        }
        let first = self.next.filter(|tick| *tick <= now - GRACE)?;
        let latest = self.calendar.last_between(self.done.max(now - CATCH_UP), now);
        // Keeps the latest tick, and all that are younger than `GRACE`. If `first` is that latest one, nothing is skipped.
        self.move_to(latest.map_or(now, |tick| (tick - 1).min(now - GRACE)));
        (first <= self.done).then_some(first)
    }

    /// Returns the tick that is published next. It can be in the future.
    fn next(&self) -> Option<i64> {
        self.next
    }

    /// Moves past the next tick.
    fn advance(&mut self) {
        self.done = self.next.unwrap_or(self.done);
        self.next = self.following;
        self.following = self.next.and_then(|next| self.calendar.first_after(next));
    }

    /// Returns the time for which the queue must remember the next tick: while it is the latest one, and then long enough
    /// for a replica whose clock is behind. A frequent schedule so keeps few keys.
    fn window(&self) -> Duration {
        let gap = self
            .next
            .zip(self.following)
            .map_or(CATCH_UP, |(next, following)| CATCH_UP.min(following - next));
        duration(2 * gap + HOUR)
    }
}
