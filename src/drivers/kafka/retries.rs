//! Reads the retries of a queue, but only while there are some, because each group needs its own client.
//!
//! Kafka forgets the offsets of a group without members, and would then deliver all old retries again. A commit from
//! outside does not delay that for a group that has had members. So the offsets also go to a
//! [second group](Topic::backup), which never has one.

use std::mem::replace;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::LOG;
use super::clients::Clients;
use super::copies::CLASSES;
use super::destinations::Destinations;
use super::feed::Feed;
use super::inspector::{ByPartition, Inspector, without};
use super::names::Topic;
use super::options::RENEWAL_INTERVAL;
use super::reading::Reading;
use super::watcher::Watcher;
use crate::clock::{Clock, SystemClock, after};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

/// The time without a retry after which a source leaves the group. A join takes some seconds.
const LINGER: Duration = Duration::from_secs(30);

pub(super) struct Retries {
    pub(super) topic: Topic,
    main: Topic,
    clients: Arc<Clients>,
    destinations: Arc<Destinations>,
    arrived: Arc<Notify>,
    state: Mutex<State>,
    /// The reason why the watcher cannot look at the topic.
    fault: Mutex<Option<Error>>,
    _watcher: Arc<Watcher>,
}

enum State {
    Waiting,
    Reading(Arc<Reading>),
    Closed,
}

/// The watcher's knowledge about the retries of one queue.
#[derive(Default)]
pub(super) struct Survey {
    /// The partitions whose ends the watcher asks for, and the time until which that list holds.
    pub(super) partitions: Vec<i32>,
    listed_until: Option<Instant>,
    /// The last ends, and the time since which they are the same.
    ends: Option<(ByPartition<i64>, Instant)>,
    /// The time of the next backup. `None` if records may be unfinished.
    renew_at: Option<Instant>,
}

impl Retries {
    pub(super) fn watch(
        clients: &Arc<Clients>,
        [main, topic]: [&Topic; 2],
        destinations: &Arc<Destinations>,
        arrived: &Arc<Notify>,
    ) -> Result<Arc<Self>> {
        let watcher = Watcher::get(clients)?;
        let retries = Arc::new(Self {
            topic: topic.clone(),
            main: main.clone(),
            clients: Arc::clone(clients),
            destinations: Arc::clone(destinations),
            arrived: Arc::clone(arrived),
            state: Mutex::new(State::Waiting),
            fault: Mutex::default(),
            _watcher: Arc::clone(&watcher),
        });
        watcher.watch_retries(&retries);
        Ok(retries)
    }

    pub(super) fn reading(&self) -> Option<Arc<Reading>> {
        match &*self.state.lock() {
            State::Reading(reading) => Some(Arc::clone(reading)),
            State::Waiting | State::Closed => None,
        }
    }

    /// Returns the reason why no retries arrive.
    pub(super) fn health(&self) -> Result<()> {
        self.reading().map_or(Ok(()), |reading| reading.health())?;
        self.fault.lock().clone().map_or(Ok(()), |error| Err(error.with_transient(true)))
    }

    /// Joins the group, unless the source has done so, or is closed.
    pub(super) fn join(&self) {
        let mut state = self.state.lock();
        if matches!(*state, State::Waiting) {
            let feed = Feed::new(&self.topic, CLASSES as usize, &self.destinations, &self.arrived);
            match Reading::start(&self.clients, &self.main, feed) {
                Ok(reading) => *state = State::Reading(Arc::new(reading)),
                // The watcher tries again.
                Err(error) => self.report(Some(error)),
            }
        }
    }

    pub(super) async fn close(&self) -> Result<()> {
        let last = replace(&mut *self.state.lock(), State::Closed);
        if let State::Reading(reading) = last { reading.close().await } else { Ok(()) }
    }

    pub(super) fn is_closed(&self) -> bool {
        matches!(*self.state.lock(), State::Closed)
    }

    fn report(&self, fault: Option<Error>) {
        if fault.is_some() {
            self.arrived.notify_one();
        }
        *self.fault.lock() = fault;
    }

    /// Finds the partitions again if that is due. Blocks.
    pub(super) fn list(&self, inspector: Inspector<'_>, survey: &mut Survey) -> Result<()> {
        let now = SystemClock.now();
        if survey.listed_until.is_some_and(|until| now < until) {
            return Ok(());
        }
        let (partitions, is_whole) = match inspector.led_partitions(&self.topic) {
            Ok(found) => found,
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Refused) => {
                // A topic that does not exist has no retries, and new ones wait in the process.
                self.report(Some(error).filter(|error| error.kind() == ErrorKind::Refused));
                *survey = Survey::default();
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        self.report(None);
        survey.partitions = partitions;
        survey.listed_until = is_whole.then(|| after(now, self.clients.cluster.options.refresh_interval()));
        Ok(())
    }

    /// Joins or leaves the group, or renews the backup, as the `ends` of the topic demand. Blocks.
    pub(super) fn review(
        &self,
        inspector: Inspector<'_>,
        survey: &mut Survey,
        ends: &ByPartition<i64>,
    ) -> Result<()> {
        let (now, reading) = (SystemClock.now(), self.reading());
        let is_busy = reading.as_ref().is_some_and(|reading| !reading.feed.is_idle());
        let quiet_since =
            survey.ends.take().filter(|(last, _)| last == ends && !is_busy).map(|(_, since)| since);
        survey.renew_at = survey.renew_at.filter(|_| quiet_since.is_some());
        survey.ends = Some((ends.clone(), quiet_since.unwrap_or(now)));
        let lingers = reading.is_some() && now < after(quiet_since.unwrap_or(now), LINGER);
        if lingers || survey.renew_at.is_some_and(|at| now < at) {
            return Ok(());
        }
        let is_needed = ends.values().any(|end| *end > 0)
            && !self.back_up(inspector, ends).inspect_err(|_| {
                // New records may wait. A member reports it if the coordinator stays away.
                if survey.renew_at.is_none() {
                    self.join();
                }
            })?;
        // A source that has joined looks again at the same interval.
        survey.renew_at = (!is_needed || reading.is_some()).then(|| after(now, RENEWAL_INTERVAL));
        match reading {
            _ if is_needed => self.join(),
            Some(reading) => self.leave(&reading),
            None => {}
        }
        Ok(())
    }

    /// Renews the backup. Returns false if the group needs members.
    fn back_up(&self, inspector: Inspector<'_>, ends: &ByPartition<i64>) -> Result<bool> {
        let used: Vec<_> = ends.iter().filter(|(_, end)| **end > 0).map(|(id, _)| *id).collect();
        let (topic, backup) = (&self.topic, self.topic.backup());
        let renew = || {
            let mut checkpoints = inspector.commits(topic, &used)?;
            checkpoints.extend(inspector.commits(&backup, &without(&used, &checkpoints))?);
            inspector.commit(&backup, &checkpoints)?;
            let mut open = used.clone();
            open.retain(|id| checkpoints.get(id).is_none_or(|done| done.offset() != ends[id]));
            Ok(inspector.stored(topic, &open)?.values().all(std::ops::Range::is_empty))
        };
        match renew() {
            Err::<_, Error>(error) if error.kind() == ErrorKind::Refused => {
                tracing::debug!(target: LOG, topic = topic.name, error = %Escaped(Chain(&error)), "staying in the group for retries");
                Ok(false)
            }
            result => result,
        }
    }

    fn leave(&self, reading: &Reading) {
        let mut state = self.state.lock();
        if matches!(*state, State::Reading(_)) && reading.feed.close_if_idle() {
            reading.member.resign();
            *state = State::Waiting;
        }
    }
}

impl Survey {
    /// Makes the next round list the partitions again.
    pub(super) fn doubt(&mut self) {
        self.listed_until = None;
    }
}
