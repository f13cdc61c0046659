//! Reads the settings of a queue, when a source opens and while it runs, and finds what puts its messages at risk.
//!
//! The checks also choose the "targets": the queue that gets the dead letters, and a second one to fall back on (see
//! `targets`).

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use aws_sdk_sqs::types::Message as SqsMessage;
use parking_lot::Mutex;

use super::errors::is_retryable;
use super::message::{receives, sent_at};
use super::names::Name;
use super::queue::{Policy, Queue, Settings};
use super::targets::Targets;
use crate::clock::{Clock, SystemClock};
use crate::codec::queue::is_dead_letter_queue;
use crate::engine::{Check, Findings};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::source::{Destination, SourceOptions};

/// SQS allows about 120,000 messages in flight, and searches as many for a free group. Its counts are approximate, too.
const NEAR_QUOTA: u64 = 114_000;

/// The results of the last check.
#[derive(Clone, Default)]
pub(super) struct Snapshot {
    pub(super) settings: Settings,
    pub(super) targets: Targets,
    /// True if the permission to read the settings is missing. `settings` then has the last ones that were read.
    lacks_permission: bool,
}

/// The periodic checks of one source.
///
/// Requests cost money, so a check usually sends only one, and otherwise uses what the source has seen through the
/// `note_` methods.
pub(super) struct Checks {
    options: SourceOptions,
    /// Replaced as a whole by each check, so that readers see consistent settings and targets.
    snapshot: Mutex<Arc<Snapshot>>,
    /// True if the result of a dead letter has contradicted the last check, so that the next one chooses the targets
    /// again.
    has_stale_targets: AtomicBool,
    /// True if the last dead letter has gone to the second target.
    uses_second_target: AtomicBool,
    /// True if the last receive has found nothing.
    was_empty: AtomicBool,
    /// The age in seconds of the oldest new message since the last check.
    oldest: AtomicU64,
}

impl Checks {
    pub(super) fn new(options: &SourceOptions, settings: Settings) -> Self {
        Self {
            options: options.clone(),
            snapshot: Mutex::new(Arc::new(Snapshot { settings, ..Snapshot::default() })),
            has_stale_targets: AtomicBool::new(false),
            uses_second_target: AtomicBool::new(false),
            was_empty: AtomicBool::new(false),
            oldest: AtomicU64::new(0),
        }
    }

    pub(super) fn snapshot(&self) -> Arc<Snapshot> {
        Arc::clone(&self.snapshot.lock())
    }

    pub(super) fn note_receive(&self, messages: &[SqsMessage]) {
        self.was_empty.store(messages.is_empty(), Relaxed);
        // The age of a retry says nothing about the backlog.
        let first = messages.iter().filter(|message| receives(message) == 1).filter_map(sent_at).min();
        let age = first.and_then(|at| SystemClock.wall().duration_since(at).ok());
        self.oldest.fetch_max(age.unwrap_or_default().as_secs(), Relaxed);
    }

    /// Notes whether the first target has stored a dead letter.
    pub(super) fn note_dead_letter(&self, is_stored: bool) {
        // A success with a target that counts as missing, or a failure with one that does not, contradicts the snapshot.
        self.has_stale_targets.fetch_or(is_stored == self.snapshot().targets.is_missing, Relaxed);
        if is_stored {
            self.uses_second_target.store(false, Relaxed);
        }
    }

    pub(super) fn note_second_target(&self) {
        self.uses_second_target.store(true, Relaxed);
    }

    /// Returns the queue that has got the last dead letter.
    pub(super) fn dead_letter_destination(&self) -> Destination {
        let Targets { first, second, .. } = &self.snapshot().targets;
        let second = second.as_ref().filter(|_| self.uses_second_target.load(Relaxed));
        Destination::Queue(second.unwrap_or(first).clone())
    }

    /// Refreshes the snapshot, and returns the warnings. The first check runs when the source opens.
    pub(super) async fn check(
        &self,
        queue: &Queue,
        Check { operation, is_first }: Check,
    ) -> Result<Findings> {
        let (queue, before) = (&Queue { operation, ..queue.clone() }, self.snapshot());
        let is_busy = |error: &Error| {
            is_retryable(error) && matches!(error.kind(), ErrorKind::Refused | ErrorKind::Other)
        };
        let snapshot = match self.read(queue, &before, is_first).await {
            // The source itself may work, and reports it if not.
            Err(error) if !is_first && is_busy(&error) => {
                let error = Chain(&error);
                tracing::debug!(target: "windlass::sqs", queue = queue.text, error = %Escaped(&error), "cannot read the settings");
                Arc::clone(&before)
            }
            snapshot => Arc::new(snapshot?),
        };
        *self.snapshot.lock() = Arc::clone(&snapshot);
        if self.options.dead_letter_queue.as_ref() == Some(&queue.text) {
            // A redrive or a purge also receives the messages that it leaves in the queue.
            check_browsing(queue, &snapshot.settings.policy)?;
        }
        let mut findings = Findings::default();
        // A source that reads a dead-letter queue has no other queue for its dead letters.
        if self.options.dead_letters_of(&queue.text) != queue.text {
            self.check_dead_letters(&snapshot, is_first, &mut findings)?;
        }
        log_changes(&queue.text, &before.settings, &snapshot.settings);
        self.check_backlog(queue, &snapshot, &mut findings);
        Ok(findings)
    }

    async fn read(&self, queue: &Queue, before: &Snapshot, is_first: bool) -> Result<Snapshot> {
        let found = queue.settings().await?;
        let lacks_permission = found.policy == Policy::Unknown;
        let settings =
            if lacks_permission { Settings { ready: 0, ..before.settings.clone() } } else { found };
        let mut targets = before.targets.clone();
        if is_first || settings.policy != before.settings.policy || self.has_stale_targets.load(Relaxed) {
            targets = Targets::choose(queue, &settings.policy, &self.options, is_first).await?;
            self.has_stale_targets.store(false, Relaxed);
        }
        Ok(Snapshot { settings, targets, lacks_permission })
    }

    fn check_dead_letters(&self, snapshot: &Snapshot, is_first: bool, findings: &mut Findings) -> Result<()> {
        if snapshot.targets.is_missing {
            let text = format!(
                "the dead-letter queue \"{}\" does not exist or is not accessible; create it, or set the \
                 `dead_letter_queue` option to another queue",
                Name::new(&snapshot.targets.first).native()
            );
            // An open source still handles the good messages.
            if is_first && self.options.dead_letter_queue.is_some() {
                return Err(Error::new(ErrorKind::NotFound, "open").with_message(text));
            }
            findings.warn(
                "dead-letter queue",
                format!(
                    "messages that should be dead-lettered will stay in their original queue, because \
                    {text}"
                ),
            );
        }
        if snapshot.lacks_permission {
            findings.warn(
                "permissions",
                "SQS may dead-letter messages too early, or delete them while they wait for a retry, because \
                 windlass lacks the permission to read the queue's redrive policy and retention period; \
                 allow `sqs:GetQueueAttributes`",
            );
        }
        Ok(())
    }

    /// Finds messages that SQS holds back, or is about to delete. It reports neither.
    fn check_backlog(&self, queue: &Queue, snapshot: &Snapshot, findings: &mut Findings) {
        let (Settings { retention, ready, in_flight, .. }, oldest) =
            (&snapshot.settings, self.oldest.swap(0, Relaxed));
        if let Some(limit) = retention.map(|time| time.as_secs()).filter(|limit| oldest > limit / 4 * 3) {
            let text = format!(
                "waiting messages may soon be lost: a received message was already {oldest} s old, and SQS \
                 deletes messages after {limit} s; raise `MessageRetentionPeriod`, or add consumers"
            );
            findings.warn("retention", text);
        }
        // SQS holds messages back only if it counts some as ready, and yet the last receive has found none.
        if *ready == 0 || !self.was_empty.load(Relaxed) {
            return;
        }
        if *in_flight >= NEAR_QUOTA {
            let text = format!(
                "SQS has stopped delivering, because {in_flight} messages are in flight or waiting for a \
                 retry; shorten the retry delays, or ask AWS for a higher in-flight quota"
            );
            findings.block("quota", text);
        } else if *ready >= NEAR_QUOTA && *in_flight > 0 && queue.name().is_fifo() {
            let text = "SQS looks at only the first 120,000 messages of a FIFO queue, and all of them are blocked \
                 by a message in flight in their group; spread the messages over more groups";
            findings.block("groups", text);
        }
    }
}

/// Logs the edits of an operator that change what happens to messages.
fn log_changes(queue: &str, before: &Settings, now: &Settings) {
    if before.created_at.is_some() && before.created_at != now.created_at {
        tracing::warn!(target: "windlass::sqs", queue, "the queue was deleted and created again, so its earlier messages are lost");
    }
    if let Some(retention) = now.retention.filter(|_| now.retention < before.retention) {
        let seconds = retention.as_secs();
        tracing::warn!(
            target: "windlass::sqs", queue, seconds,
            "the queue's retention period was shortened, so SQS will delete messages that are older than the \
             new period; if that was a mistake, raise `MessageRetentionPeriod`"
        );
    }
    match &now.policy {
        _ if before.policy == Policy::Unknown || before.policy == now.policy => {}
        Policy::Moves { target, receives } if !before.policy.moves_after(*receives) => {
            tracing::warn!(
                target: "windlass::sqs", queue, dead_letter_queue = target, receives,
                "the queue's new redrive policy allows fewer receives, so SQS may dead-letter a failing message \
                 before its retries are used up; if that was a mistake, raise `maxReceiveCount`"
            );
        }
        Policy::Moves { target, receives } => {
            tracing::info!(
                target: "windlass::sqs", queue, dead_letter_queue = target, receives,
                "the queue has a new redrive policy"
            );
        }
        _ => tracing::info!(target: "windlass::sqs", queue, "the redrive policy was removed"),
    }
}

/// Returns an error if receiving a message and returning it could dead-letter the message.
pub(super) fn check_browsing(queue: &Queue, policy: &Policy) -> Result<()> {
    let (kind, text) = match policy {
        Policy::None => return Ok(()),
        // windlass creates these queues without a policy, and their messages are dead letters already.
        Policy::Unknown if is_dead_letter_queue(&queue.text) => return Ok(()),
        Policy::Moves { target, receives } => (
            ErrorKind::Unsupported,
            format!(
                "SQS counts browsing as receiving, so the redrive policy could move messages to \"{target}\" \
                 (after {receives} receives); use `stats` instead, or remove the policy"
            ),
        ),
        Policy::Unknown => (
            ErrorKind::Refused,
            "the permission `sqs:GetQueueAttributes` is missing; allow it, so that windlass can check that \
             browsing will not trigger a redrive policy"
                .to_owned(),
        ),
    };
    Err(Error::new(kind, queue.operation).with_message(text).with_context("queue", &queue.text))
}
