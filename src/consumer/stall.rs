//! Decides whether a consumer or a stream is stalled. Does no I/O, and takes the time as an argument.
//!
//! There is one rule: it is stalled if an [`Obstacle`] has kept it from finishing a message for 30 s. A pause and a blockage
//! are known to last, so they count at once.

mod checks;
mod failed_calls;
mod failing_key;
mod streak;

use std::time::{Duration, Instant};

pub(super) use failing_key::FailingKey;
pub(super) use streak::Streak;

use self::checks::Checks;
use self::failed_calls::FailedCalls;
use self::streak::{becomes_long_at, is_long};
use super::progress::{Progress, Stall, StallReason};
use super::running::RunningCall;
use super::status::Status;
use crate::broker::LimitObstacle;
use crate::clock::after;
use crate::source::SourceState;
use crate::source::crashes::neighbours::explain_suspect_of;

/// The time after which a setback that is not repeated is over. It exceeds the time limit of a fetch and its pause, and
/// is shorter than a stall, so that a single error is no stall.
const SETBACK_MEMORY: Duration = Duration::from_secs(20);

pub(super) struct StallDetector {
    status: Status,
    status_since: Instant,
    is_circuit_closed: bool,
    /// The time at which a call or a settlement last ended, or a release began.
    moved_at: Instant,
    setbacks: Option<Setbacks>,
    pub(super) failures: FailedCalls,
    has_work: bool,
    checks: Checks,
}

/// The facts about a consumer that the detector does not follow by itself.
pub(super) struct Situation<'a> {
    /// The reason why no further message starts.
    pub(super) waits_for: Option<StallReason>,
    /// The reason, other than its rate, why a shared limit allows no call.
    pub(super) obstacle: Option<LimitObstacle>,
    pub(super) source: &'a SourceState,
    /// The running calls, oldest first.
    pub(super) calls: &'a [RunningCall],
    /// A key whose retries in place hold up other messages.
    pub(super) failing_key: Option<&'a FailingKey>,
    /// The number of failing keys that keep the consumer from receiving, and the name of the limit that they have filled.
    pub(super) filled_limit: Option<(usize, &'static str)>,
    /// The queue of another consumer or stream, while this one waits for its suspect.
    pub(super) suspect_queue: Option<&'a str>,
}

/// Something that keeps messages from finishing.
struct Obstacle {
    reason: StallReason,
    since: Instant,
    detail: String,
}

impl Obstacle {
    fn new(reason: StallReason, since: Instant, more: Option<String>) -> Self {
        let explanation = reason.explanation();
        let detail = more.map_or_else(|| explanation.to_owned(), |more| format!("{explanation}; {more}"));
        Self { reason, since, detail }
    }
}

/// The events since the last finished message that left a message waiting. The last one sets the reason.
struct Setbacks {
    reason: StallReason,
    cause: String,
    since: Instant,
    until: Instant,
}

impl StallDetector {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            status: Status::Running,
            status_since: now,
            is_circuit_closed: true,
            moved_at: now,
            setbacks: None,
            failures: FailedCalls::new(now),
            has_work: false,
            checks: Checks::None,
        }
    }

    /// Records the state of the scheduler after a change.
    #[inline]
    pub(super) fn observe(&mut self, status: Status, has_work: bool, is_circuit_closed: bool, now: Instant) {
        self.is_circuit_closed = is_circuit_closed;
        if status != self.status {
            (self.status, self.status_since) = (status, now);
        }
        self.setbacks.take_if(|setbacks| setbacks.until <= now);
        self.has_work = has_work || self.setbacks.is_some();
        match self.checks {
            Checks::None if self.has_work || self.has_failures(now) => self.checks.begin(now),
            Checks::Resting { .. } => self.checks.resume(now),
            Checks::None | Checks::Due(_) => {}
        }
    }

    /// Returns true if earlier failures can be a stall, although the consumer holds no message.
    fn has_failures(&self, now: Instant) -> bool {
        self.failures.going_on(&[], now).is_some_and(|run| run.is_telling() || !self.is_circuit_closed)
            || self.failures.held_key(&[], now).is_some()
    }

    pub(super) fn next_check(&self) -> Option<Instant> {
        self.checks.next()
    }

    /// Returns true once for each check that is due.
    pub(super) fn take_check(&mut self, now: Instant) -> bool {
        self.checks.take(now)
    }

    /// Leaves out the checks before `until`, unless a change is [observed](Self::observe) first.
    pub(super) fn rest(&mut self, until: Option<Instant>) {
        self.checks.rest(until);
    }

    /// Records that the consumer does not hang.
    pub(super) fn note_movement(&mut self, now: Instant) {
        self.moved_at = now;
    }

    pub(super) fn note_finished_message(&mut self) {
        self.setbacks = None;
    }

    /// Records a setback, after which the next try is `delay` away.
    pub(super) fn note_setback(&mut self, reason: StallReason, cause: String, delay: Duration, now: Instant) {
        let until = after(now, delay.saturating_add(SETBACK_MEMORY));
        let earlier = self.setbacks.take().filter(|earlier| now < earlier.until);
        let (since, until) =
            earlier.map_or((now, until), |earlier| (earlier.since, earlier.until.max(until)));
        self.setbacks = Some(Setbacks { reason, cause, since, until });
    }
}

/// The conclusions.
impl StallDetector {
    pub(super) fn progress(&self, situation: &Situation<'_>, now: Instant) -> Progress {
        match self.status {
            Status::Stopped => return Progress::Stopped,
            Status::Stopping => return Progress::Working,
            Status::Running | Status::Paused(_) | Status::Throttled(_) => {}
        }
        let lasting = self.obstacles(situation, now).find(|obstacle| is_long(obstacle.since, now));
        match self.halt(situation, now).or(lasting) {
            Some(Obstacle { reason, since, detail }) => {
                let detail = match situation.filled_limit {
                    Some((keys, limit)) => format!(
                        "no further message is received, because {keys} keys are waiting for a retry, and their \
                         messages have filled `{limit}`; {detail}"
                    ),
                    None => detail,
                };
                Progress::Stalled(Stall { reason, detail, lasted: now.saturating_duration_since(since) })
            }
            None if self.has_work => Progress::Working,
            None => Progress::Idle,
        }
    }

    /// Returns the next time at which the [progress](Self::progress) can change while nothing happens.
    pub(super) fn next_change(&self, situation: &Situation<'_>, now: Instant) -> Option<Instant> {
        // The age of a call and the state of a limit matter in many ways, and neither lets a consumer rest for long.
        if !situation.calls.is_empty() || situation.waits_for == Some(StallReason::RateLimit) {
            return Some(now);
        }
        let beginnings = self.obstacles(situation, now).map(|obstacle| becomes_long_at(obstacle.since));
        let ends = self.setbacks.iter().map(|setbacks| setbacks.until).chain(self.failures.ends());
        beginnings.chain(ends).filter(|at| *at > now).min()
    }

    /// Returns all that is a stall if it lasts. If several have lasted, the first one explains the others.
    fn obstacles(&self, situation: &Situation<'_>, now: Instant) -> impl Iterator<Item = Obstacle> {
        let obstacles = [
            self.setbacks(),
            self.failures(situation, now),
            self.failing_key(situation, now),
            self.wait(situation, now),
        ];
        obstacles.into_iter().flatten()
    }

    /// Returns a pause or a blockage.
    fn halt(&self, situation: &Situation<'_>, now: Instant) -> Option<Obstacle> {
        let failures = self.failures.going_on(situation.calls, now).filter(|_| !self.is_circuit_closed);
        match (self.status.reason_to_hold_back(), failures) {
            (Some(reason @ (StallReason::Paused | StallReason::NotReady)), _) => {
                Some(Obstacle::new(reason, self.status_since, None))
            }
            // The reason stays the same during the trials of a circuit breaker, or an alert for it would never fire.
            (Some(StallReason::CircuitOpen), _) | (_, Some(_)) => {
                let since = failures.map_or(self.status_since, |run| run.streak.since);
                Some(Obstacle::new(StallReason::CircuitOpen, since, self.last_error(now)))
            }
            _ => {
                let blockage = situation.source.blockage.clone().filter(|_| !self.has_work)?;
                Some(Obstacle::new(StallReason::Blocked, blockage.since, Some(blockage.cause)))
            }
        }
    }

    fn setbacks(&self) -> Option<Obstacle> {
        let Setbacks { reason, cause, since, .. } = self.setbacks.as_ref()?;
        Some(Obstacle::new(*reason, *since, Some(format!("last cause: {cause}"))))
    }

    fn failures(&self, situation: &Situation<'_>, now: Instant) -> Option<Obstacle> {
        let run = self.failures.going_on(situation.calls, now)?;
        // Failures whose messages are all finished cannot become a stall by waiting.
        (run.is_telling() && is_long(run.streak.since, run.due))
            .then(|| Obstacle::new(StallReason::SuspectedOutage, run.streak.since, self.last_error(now)))
    }

    fn failing_key(&self, situation: &Situation<'_>, now: Instant) -> Option<Obstacle> {
        let in_broker =
            self.failures.held_key(situation.calls, now).filter(|_| situation.source.are_keys_blocking);
        let key = situation.failing_key.or(in_broker)?;
        // A call from before the key's last failure belongs to another key.
        let has_other_work = situation.calls.iter().any(|call| {
            now < call.due()
                && (call.since < key.streak.last_at || key.streak.is_outlasted_by(call.since, now))
        });
        let since = key.streak.since.max(self.failures.acked_at());
        (!has_other_work).then(|| Obstacle::new(StallReason::KeysBusy, since, Some(key.to_string())))
    }

    /// Returns what the next message waits for, since anything has last ended.
    fn wait(&self, situation: &Situation<'_>, now: Instant) -> Option<Obstacle> {
        let Situation { waits_for, obstacle, source, calls, suspect_queue, .. } = situation;
        let reason =
            waits_for.or((source.are_keys_blocking && !calls.is_empty()).then_some(StallReason::KeysBusy))?;
        // One long call among short ones is no stall, so all workers are busy only since the newest call began.
        let call = if reason == StallReason::WorkersBusy { calls.last() } else { calls.first() };
        let since = call.map_or(self.moved_at, |call| call.due().max(self.moved_at));
        let usual = Obstacle::new(reason, since, calls.first().map(|call| call.advise(now)));
        Some(match (reason, obstacle) {
            (StallReason::RateLimit, Some(pause @ LimitObstacle::Pause { since, .. })) => {
                Obstacle { reason, since: *since, detail: pause.to_string() }
            }
            (StallReason::RateLimit, Some(rival @ LimitObstacle::Rival { since, .. })) => Obstacle {
                reason: StallReason::SharedLimit,
                since: self.moved_at.max(*since),
                detail: rival.to_string(),
            },
            // An isolation can begin after any idle time.
            (StallReason::SuspectMessage, _) => Obstacle {
                reason,
                since: since.max(self.status_since),
                detail: suspect_queue.map_or(usual.detail, explain_suspect_of),
            },
            _ => usual,
        })
    }

    fn last_error(&self, now: Instant) -> Option<String> {
        self.failures.last_error(now).map(|error| format!("last error: {error}"))
    }
}
