//! Decides whether a consumer or a stream is stalled. Does no I/O, and takes the time as an argument.
//!
//! There is one rule: it is stalled if an [`Obstacle`] has kept it from finishing a message for 30 s. A pause and a
//! blocked source are known to last, so they count at once.
//!
//! The result changes no delivery. It reaches the user through `ConsumerHandle::progress`, and through the logs and
//! metrics of `watcher.rs`.

use std::fmt;
use std::time::{Duration, Instant};

use smallvec::SmallVec;

use super::progress::{Progress, Stall, StallReason};
use super::running::RunningCall;
use super::status::Status;
use super::verdict::CallFailure;
use crate::broker::LimitObstacle;
use crate::clock::after;
use crate::message::Message;
use crate::source::crashes::neighbours::explain_suspect_of;
use crate::source::crashes::removal_advice;
use crate::source::{Cause, SourceState};

/// The time after which a setback that is not repeated is over. It exceeds the timeout of a fetch and its pause, and
/// is shorter than a stall, so that a single error is no stall.
const SETBACK_MEMORY: Duration = Duration::from_secs(20);

/// The time without progress that is a stall.
const STALL_AFTER: Duration = Duration::from_secs(30);

/// The time by which a call must outlast the last failed one to count as healthy.
const RECOVERY_MARGIN: Duration = Duration::from_secs(30);

/// The number of characters of a key that the log shows.
const LONGEST_KEY_TEXT: usize = 100;

/// The number of different messages that must fail for a suspected outage.
const OUTAGE_MESSAGES: usize = 3;

/// The number of failed calls, or else their total duration. A replica sees only its share of the calls, so a few quick
/// failures in a row happen to each service with occasional errors.
const OUTAGE_CALLS: u32 = 10;
const OUTAGE_CALL_TIME: Duration = Duration::from_secs(30);

/// The time between the first failure and the last one. Another replica may take the retries after a brief fault, and
/// this one then sees no success.
const OUTAGE_SPAN: Duration = Duration::from_secs(15);

/// The time in which a retry that is due must start here. Otherwise, another replica has it.
const RETRY_WAIT: Duration = Duration::from_secs(10);

/// The time for which failures count as going on, after the last retry was due.
const FAILURE_MEMORY: Duration = Duration::from_secs(90);

/// The time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The events from which a stall follows. It lives under the consumer's lock, and `control.rs` calls
/// [`observe`](Self::observe) after each change.
pub(super) struct StallDetector {
    status: Status,
    status_since: Instant,
    is_circuit_closed: bool,
    /// The time at which a call or a settlement last ended, or a release began.
    moved_at: Instant,
    setbacks: Option<Setbacks>,
    pub(super) failures: FailedCalls,
    has_work: bool,
    checks: CheckSchedule,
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

/// The *setbacks* since the last finished message: events that left a message waiting, such as a failed receive, a failed
/// settlement or an immediate requeue. The last one sets the reason, and all are forgotten at `until`.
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
            checks: CheckSchedule::None,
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
            CheckSchedule::None if self.has_work || self.has_failures(now) => self.checks.begin(now),
            CheckSchedule::Skipping { .. } => self.checks.resume(now),
            CheckSchedule::None | CheckSchedule::Due(_) => {}
        }
    }

    /// Returns true if earlier failures can be a stall, although the consumer holds no message.
    fn has_failures(&self, now: Instant) -> bool {
        self.failures.going_on(&[], now).is_some_and(|run| run.suggests_outage() || !self.is_circuit_closed)
            || self.failures.held_key(&[], now).is_some()
    }

    pub(super) fn next_check(&self) -> Option<Instant> {
        self.checks.next()
    }

    /// Returns true once for each check that is due.
    pub(super) fn take_check(&mut self, now: Instant) -> bool {
        self.checks.take(now)
    }

    /// Skips the checks before `until`, unless a change is [observed](Self::observe) first.
    pub(super) fn skip(&mut self, until: Option<Instant>) {
        self.checks.skip(until);
    }

    /// Records that the consumer does not hang: a call or a settlement has ended, or a release has begun. The wait for
    /// workers, keys or limits then counts from now.
    pub(super) fn note_movement(&mut self, now: Instant) {
        self.moved_at = now;
    }

    /// Records that a message was acked or dead-lettered, which ends the setbacks.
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

/// Derives the progress.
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
        // The age of a call and the state of a limit matter in many ways, and neither lets a consumer skip checks for long.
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
        (run.suggests_outage() && is_long(run.streak.since, run.due))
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

/// Returns the time at which something has lasted for as long as a stall takes.
fn becomes_long_at(since: Instant) -> Instant {
    after(since, STALL_AFTER)
}

/// Returns true if something has lasted for as long as a stall takes.
fn is_long(since: Instant, now: Instant) -> bool {
    becomes_long_at(since) <= now
}

/// Failed calls with no success between them.
#[derive(Clone, Copy)]
pub(super) struct Streak {
    /// The time of the first failure.
    since: Instant,
    last_at: Instant,
    /// The duration of the last failed call, as far as it lies within the streak.
    last_took: Duration,
}

impl Streak {
    pub(super) fn new(since: Instant) -> Self {
        Self { since, last_at: since, last_took: Duration::ZERO }
    }

    /// Records a call that has just failed.
    pub(super) fn extend(&mut self, began: Instant, now: Instant) {
        self.last_at = now;
        self.last_took = now.saturating_duration_since(began.max(self.since));
    }

    /// Returns true if a call that began after the last failure has run for so long that the fault seems to be over.
    ///
    /// The first success of a long job comes minutes after the end of an outage.
    fn is_outlasted_by(&self, began: Instant, now: Instant) -> bool {
        let threshold = self
            .last_took
            .saturating_add(RECOVERY_MARGIN)
            .min(self.last_at.saturating_duration_since(self.since));
        began >= self.last_at && now.saturating_duration_since(began) >= threshold
    }
}

/// An ordered key whose first message waits for a retry.
pub(super) struct FailingKey {
    pub(super) streak: Streak,
    /// True if the program has only postponed the message, without a failure.
    pub(super) is_postponed: bool,
    text: Option<String>,
    id: String,
    advice: String,
    error: Cause,
}

impl FailingKey {
    pub(super) fn new(text: Option<&str>, message: &Message, error: &Cause, streak: Streak) -> Self {
        let text = text.map(|text| crate::error::text::shorten(text, LONGEST_KEY_TEXT));
        let (id, advice) = (message.stable_id().into_owned(), removal_advice(message));
        Self { streak, is_postponed: false, text, id, advice, error: error.clone() }
    }

    /// Returns true if the key has been failing for as long as a stall takes.
    pub(super) fn is_lasting(&self, now: Instant) -> bool {
        is_long(self.streak.since, now)
    }
}

impl fmt::Display for FailingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { text, id, advice, error, .. } = self;
        match text {
            Some(text) => write!(f, "the failing message {id:?} is blocking the key {text:?}")?,
            None => write!(f, "the failing message {id:?} is blocking later messages with its key")?,
        }
        write!(f, "; last error: {error}; {advice}")
    }
}

/// The failed calls of a consumer. Tells failures that stall it from a bad message, and from a brief fault.
pub(super) struct FailedCalls {
    /// The time of the last ack, or else of the start.
    acked_at: Instant,
    has_acked: bool,
    run: Option<FailureRun>,
    /// The error and the time of the last failure.
    last: Option<(Cause, Instant)>,
}

/// The failures since the last ack.
struct FailureRun {
    streak: Streak,
    /// The time at which the last of the failed messages returns, or was dead-lettered.
    due: Instant,
    calls: u32,
    wasted: Duration,
    /// The key of the last failure, if the broker holds back its later messages.
    key: Option<FailingKey>,
    /// The fingerprints of the first [`OUTAGE_MESSAGES`] different messages that count.
    messages: SmallVec<u64, OUTAGE_MESSAGES>,
}

impl FailureRun {
    fn new(since: Instant) -> Self {
        Self {
            streak: Streak::new(since),
            due: since,
            calls: 0,
            wasted: Duration::ZERO,
            key: None,
            messages: SmallVec::new(),
        }
    }

    fn add(&mut self, message: &Message) {
        if self.messages.len() < OUTAGE_MESSAGES {
            let fingerprint = message.as_retried().fingerprint();
            if !self.messages.contains(&fingerprint) {
                self.messages.push(fingerprint);
            }
        }
    }

    /// Returns true if several messages keep failing.
    fn suggests_outage(&self) -> bool {
        self.messages.len() == OUTAGE_MESSAGES
            && (self.calls >= OUTAGE_CALLS || self.wasted >= OUTAGE_CALL_TIME)
            && after(self.streak.since, OUTAGE_SPAN) <= self.streak.last_at
    }

    /// Returns true if a call that begins at this time continues the run.
    fn covers(&self, began: Instant) -> bool {
        began < after(self.due, FAILURE_MEMORY)
    }
}

impl FailedCalls {
    fn new(now: Instant) -> Self {
        Self { acked_at: now, has_acked: false, run: None, last: None }
    }

    #[inline]
    pub(super) fn note_ack(&mut self, now: Instant) {
        self.acked_at = now;
        self.has_acked = true;
        self.run = None;
    }

    /// Records a call, whose message returns after `delay`. A batch is one call.
    pub(super) fn note_failure(
        &mut self,
        began: Instant,
        failure: &CallFailure,
        delay: Duration,
        now: Instant,
    ) {
        self.last = Some((failure.cause.clone(), now));
        self.run.take_if(|run| !run.covers(began));
        let since = failure.began(now).max(self.acked_at);
        let run = self.run.get_or_insert_with(|| FailureRun::new(since));
        run.streak.extend(began, now);
        run.due = run.due.max(after(now, delay));
        run.calls = run.calls.saturating_add(1);
        run.wasted = run.wasted.saturating_add(run.streak.last_took);
    }

    /// Records a message of the call that has just failed.
    pub(super) fn note_failed_message(&mut self, message: &Message) {
        // The retries of old bad messages say nothing about new ones. They can be most of the calls, as for a dead webhook.
        if let Some(run) = self.run.as_mut().filter(|_| message.attempt() == 1 || !self.has_acked) {
            run.add(message);
        }
    }

    /// Records that the broker keeps the key of the last failed message waiting for its retry.
    pub(super) fn note_held_key(&mut self, key: &str, message: &Message, error: &Cause) {
        if let Some(run) = &mut self.run {
            run.key = Some(FailingKey::new(Some(key), message, error, run.streak));
        }
    }

    /// Returns a key that the broker holds for a retry, or whose retry may be among the `calls`.
    #[inline]
    fn held_key(&self, calls: &[RunningCall], now: Instant) -> Option<&FailingKey> {
        let run = self.run.as_ref()?;
        run.key.as_ref().filter(|_| calls.first().map_or(now, |call| call.since) < after(run.due, RETRY_WAIT))
    }

    /// Returns the times at which the [held key](Self::held_key) and the [failures](Self::going_on) end, if no call begins.
    fn ends(&self) -> impl Iterator<Item = Instant> {
        self.run.iter().flat_map(|run| [after(run.due, RETRY_WAIT), after(run.due, FAILURE_MEMORY)])
    }

    fn acked_at(&self) -> Instant {
        self.acked_at
    }

    /// Returns the last error, unless the consumer has recovered from it long ago.
    fn last_error(&self, now: Instant) -> Option<&Cause> {
        let (error, _) =
            self.last.as_ref().filter(|(_, at)| self.run.is_some() || now < after(*at, FAILURE_MEMORY))?;
        Some(error)
    }

    /// Returns the failures since the last ack, unless they have ended. `calls` has the oldest first.
    #[inline]
    fn going_on(&self, calls: &[RunningCall], now: Instant) -> Option<&FailureRun> {
        let run = self.run.as_ref()?;
        // A call that hangs until its timeout must not look like the end of the failures.
        let goes_on = run.covers(calls.first().map_or(now, |call| call.since));
        let has_recovered = calls.iter().any(|call| run.streak.is_outlasted_by(call.since, now));
        (goes_on && !has_recovered).then_some(run)
    }
}

/// The time of the next check for a stall.
///
/// Checks have a fixed interval. Those that could only repeat the last result are skipped, because each one would stop the
/// controlled clock of a test that skips a day.
#[derive(Clone, Copy)]
enum CheckSchedule {
    /// The consumer is idle, and needs no timer.
    None,
    Due(Instant),
    /// Nothing has happened since the last check. The ticks count on from `skipped`, and the next check is at `until`.
    Skipping {
        skipped: Instant,
        until: Option<Instant>,
    },
}

impl CheckSchedule {
    fn next(self) -> Option<Instant> {
        match self {
            Self::None => None,
            Self::Due(at) => Some(at),
            Self::Skipping { until, .. } => until,
        }
    }

    fn begin(&mut self, now: Instant) {
        *self = Self::Due(after(now, CHECK_INTERVAL));
    }

    /// Returns true once for each check that is due.
    fn take(&mut self, now: Instant) -> bool {
        let is_due = self.next().is_some_and(|at| at <= now);
        if is_due {
            *self = Self::None;
        }
        is_due
    }

    /// Skips the checks before `until`, or all of them.
    fn skip(&mut self, until: Option<Instant>) {
        if let Self::Due(skipped) = *self {
            *self = Self::Skipping { skipped, until: until.map(|until| tick(skipped, until)) };
        }
    }

    /// Ends the skipping, so that the next tick has a check.
    #[cold]
    fn resume(&mut self, now: Instant) {
        if let Self::Skipping { skipped, until } = *self {
            *self = Self::Due(tick(skipped, until.map_or(now, |until| until.min(now))));
        }
    }
}

/// Returns the first tick from `first` on that is not before `time`.
fn tick(first: Instant, time: Instant) -> Instant {
    let ticks = time.saturating_duration_since(first).as_nanos().div_ceil(CHECK_INTERVAL.as_nanos());
    after(first, CHECK_INTERVAL.saturating_mul(ticks.try_into().unwrap_or(u32::MAX)))
}
