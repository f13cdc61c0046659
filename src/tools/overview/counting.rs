//! Collects the facts about one queue of an overview.
//!
//! Except on RabbitMQ and Kafka, a missing sign of a consumer counts only after a message has waited for 3 s.

use std::collections::HashMap;
use std::time::Duration;

use super::Counts;
use super::flow::WINDOW;
use super::recent::Recent;
use super::tracker::Signs;
use crate::broker::backend::{
    Count, Estimates, KeyCounts, Presence, Purpose, Remark, Report, RetryPlace, Survey, Threatened,
};
use crate::broker::{Broker, ListedQueue};
use crate::codec::queue::{dead_letter_queue, origin_of};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::source::SourceOptions;
use crate::tools::dead_letters::{DeadLetters, Location};
use crate::tools::live::WaitingMessages;

/// The time within which any idle consumer takes a ready message.
const PICKUP_LIMIT: Duration = Duration::from_secs(3);

/// A queue that is about to be counted.
pub(super) struct Entry {
    pub(super) queue: ListedQueue,
    pub(super) options: SourceOptions,
    pub(super) letters: DeadLetters,
    pub(super) location: Result<Location>,
    /// True if the user has named the queue, and so expects a consumer.
    pub(super) is_named: bool,
}

/// The result of counting a queue.
pub(super) struct Counted {
    pub(super) counts: Counts,
    pub(super) signs: Signs,
    pub(super) remark: Option<Remark>,
    pub(super) keys: Option<KeyCounts>,
}

impl Entry {
    pub(super) async fn count(
        &self,
        broker: &Broker,
        listed: &HashMap<&str, &ListedQueue>,
    ) -> Result<Counted> {
        let location = self.location.as_ref().ok();
        let dead_report = location.and_then(|location| listed.get(&*location.queue)?.report.as_deref());
        // The queue behind an exchange can belong to other programs, so it shows nothing else about this one.
        let is_behind_exchange = location.is_some_and(|location| location.is_behind_exchange);
        let own_report = dead_report.filter(|_| !is_behind_exchange);
        let survey = self.survey(broker, own_report.is_some()).await?;
        let found_letters = self.count_dead_letters(dead_report).await?;
        let dead_letters = found_letters.unwrap_or_else(|| self.count_of_missing());
        let oldest = self.age_of_oldest(broker, &survey).await?;
        let oldest_unfinished = oldest.max(survey.oldest_other);
        let key_wait = survey.keys.as_ref().and_then(|keys| keys.oldest);
        let mut counts = Counts {
            ready: survey.ready(),
            delayed: survey.delayed(),
            in_flight: survey.in_flight(),
            dead_letters,
            oldest,
            oldest_unfinished: oldest_unfinished.max(key_wait),
            has_consumers: match survey.presence {
                Presence::Present => Some(true),
                Presence::Absent => Some(false),
                // A message can wait for its key however many consumers there are, so its age is no sign of them.
                Presence::Silent => (oldest_unfinished >= Some(PICKUP_LIMIT)).then_some(false),
                Presence::Unknown => None,
            },
            oldest_retry: survey.oldest_retry,
            hides_retries: survey.hides_retries,
        };
        let is_own_location = location.is_some_and(|location| location.queue == self.queue.name);
        // These are the dead letters of a deleted queue, which are no backlog as well.
        if is_own_location && !self.is_named {
            counts = counts.only_dead_letters();
        }
        let has_letters_of_others = is_own_location || origin_of(&self.queue.name).is_some();
        // A dead-letter queue of its own shows that a queue is meant for a consumer.
        let purpose = if found_letters.is_some() && !is_behind_exchange {
            Purpose::Work
        } else {
            self.purpose(broker, &survey).await?
        };
        let signs = Signs {
            totals: survey.totals.filter(|_| broker.live_facts().has_totals),
            recent: self.queue.report.as_ref().filter(|report| report.totals.is_some()).and_then(|report| {
                let dead_letters = own_report.map_or(&[][..], |report| &report.steps);
                Recent::of(&report.steps, dead_letters, report.is_marked_failing)
            }),
            key_wait,
            retry_wait: survey.keys.as_ref().and_then(|keys| Some(keys.retrying.as_ref()?.wait)),
            is_storage: has_letters_of_others
                || purpose == Purpose::Log
                || purpose != Purpose::Work && !self.is_named,
            may_be_timer: purpose == Purpose::Timer,
            is_paused: survey.remark == Some(Remark::Paused),
            has_unsent: survey.oldest_retry >= Some(WINDOW) && self.is_outbox(broker).await?,
            shares_dead_letters: self.options.dead_letter_queue.is_some() || is_behind_exchange,
            delays_are_retries: broker.live_facts().retries == RetryPlace::OnlyDelayed,
            ..Signs::default()
        };
        let is_final = has_letters_of_others || purpose == Purpose::Log;
        let remark =
            survey.remark.or_else(|| Some(Remark::Other(self.threatened(own_report, is_final)?.to_string())));
        Ok(Counted { counts, signs, remark, keys: survey.keys })
    }

    /// Returns the RabbitMQ policies that threaten the messages, dead letters or retries of the queue. `is_final` is
    /// true for a dead-letter queue or a stream, which has no retries.
    fn threatened(&self, dead_report: Option<&Report>, is_final: bool) -> Option<Threatened> {
        let report = self.queue.report.as_ref()?;
        // The queue of another application will never get a wait queue, so a policy that would match one does no harm.
        let is_used =
            report.is_own || self.is_named || dead_report.is_some() || !report.wait_queues.is_empty();
        let needs_queues = is_used && !is_final;
        let is_default = self
            .location
            .as_ref()
            .is_ok_and(|location| location.queue == dead_letter_queue(&self.queue.name));
        let dead_letters = match dead_report {
            Some(dead_report) => &dead_report.hazards.as_dead_letter_queue[..],
            None if needs_queues && is_default => &report.hazards.of_missing_dead_letter_queue,
            None => &[],
        };
        if needs_queues {
            Threatened::of(&report.hazards.of_queue, dead_letters, &report.hazards.of_wait_queues)
        } else {
            Threatened::of(&[], dead_letters, &[])
        }
    }

    /// Takes only the report of a queue without a dead-letter queue. It may be that of another program, and counting
    /// renews its expiry.
    async fn survey(&self, broker: &Broker, has_dead_letter_queue: bool) -> Result<Survey> {
        let fresh = broker.survey(&self.queue.name, &self.options);
        let Some(report) = &self.queue.report else { return fresh.await };
        let reported = report.stats.map(|stats| Survey {
            estimates: Estimates::ALL,
            presence: report.has_consumers.map_or(Presence::Unknown, Presence::known),
            ..stats.into()
        });
        let survey = match reported {
            Some(reported) if !has_dead_letter_queue => reported,
            reported => match fresh.await {
                Err(error) if is_forbidden(&error) => reported.ok_or(error)?,
                fresh => fresh?,
            },
        };
        Ok(survey.with_report(report))
    }

    /// Returns `None` if the dead-letter queue does not exist.
    async fn count_dead_letters(&self, report: Option<&Report>) -> Result<Option<Count>> {
        let counted = match &self.location {
            Ok(_) if self.queue.report.is_some() && report.is_none() => return Ok(None),
            Ok(location) => self.letters.count_with(location, report).await,
            Err(error) => Err(error.clone()),
        };
        let reported =
            report.and_then(|report| report.stats).map(|stats| stats.ready + stats.in_flight.unwrap_or(0));
        match counted {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) if error.is_for_missing_permission() || is_forbidden(&error) && reported.is_some() => {
                Ok(Some(Count::new(reported, true)))
            }
            counted => Ok(Some(counted?.count)),
        }
    }

    /// The first dead letter creates the default queue, and an alert needs the 0 before it. Another name may be mistyped.
    fn count_of_missing(&self) -> Count {
        let has_exchange = self.queue.report.as_ref().is_some_and(|report| report.has_dead_letter_exchange);
        if has_exchange || self.options.dead_letter_queue.is_some() {
            Count::Unknown
        } else {
            Count::Exact(0)
        }
    }

    async fn age_of_oldest(&self, broker: &Broker, survey: &Survey) -> Result<Option<Duration>> {
        if let Some(report) = &self.queue.report {
            return Ok(report.oldest);
        }
        if survey.stats.ready == 0 {
            return Ok(None);
        }
        let view = broker.view(&self.queue.name, &self.options)?;
        let oldest = broker.call("stats", |backend| backend.tools().age_of_oldest(view)).await;
        Ok(optional(oldest, "the age of the oldest message")?.flatten())
    }

    async fn purpose(&self, broker: &Broker, survey: &Survey) -> Result<Purpose> {
        let looks_abandoned = survey.presence == Presence::Absent && survey.stats.ready > 0;
        if self.queue.report.is_some() || !looks_abandoned {
            return Ok(survey.purpose);
        }
        let view = broker.view(&self.queue.name, &self.options)?;
        let found = broker.call("find queue", |backend| backend.tools().find_purpose(view)).await;
        Ok(optional(found, "the TTL of the queue")?.flatten().unwrap_or(survey.purpose))
    }

    /// Looks for a destination in one message.
    async fn is_outbox(&self, broker: &Broker) -> Result<bool> {
        let first = WaitingMessages::new(broker, &self.queue.name).options(self.options.clone()).limit(1);
        for part in [first.clone(), first.in_flight()] {
            if let Some(found) =
                optional(part.list().await, "the first message")?.and_then(|mut all| all.pop())
            {
                return Ok(Message::DESTINATIONS
                    .iter()
                    .any(|name| found.message.headers().get(name).is_some()));
            }
        }
        Ok(false)
    }
}

fn is_forbidden(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Refused | ErrorKind::AlreadyClaimed)
}

/// Leaves a fact unknown after an error, because it can need a permission that the counts do not.
fn optional<T>(result: Result<T>, fact: &'static str) -> Result<Option<T>> {
    let result = unless_disconnected(result)?;
    if let Err(error) = &result {
        tracing::debug!(target: "windlass::overview", fact, error = %Escaped(Chain(error)), "a fact is unknown");
    }
    Ok(result.ok())
}

/// Separates a lost connection from the errors of one queue, because each further queue would wait for it, too.
pub(super) fn unless_disconnected<T>(result: Result<T>) -> Result<Result<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::Disconnected => Err(error),
        result => Ok(result),
    }
}
