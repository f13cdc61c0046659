//! Counts the queues while a page asks for them, and remembers the counts for the charts.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::text::age;
use crate::clock::{Clock, after, within};
use crate::error::{Chain, Result};
use crate::overview::{Counts, Overview, QueueStatus};

/// The time for which counts are remembered.
pub(super) const HISTORY: Duration = Duration::from_secs(15 * 60);

/// The shortest pause between two counts.
const PAUSE: Duration = Duration::from_secs(1);

/// The time for which a request waits for a count.
const WAIT: Duration = Duration::from_secs(1);

/// The shortest time after which the broker counts as silent.
const SILENCE: Duration = Duration::from_secs(5);

/// The counts of each time, oldest first. `None` if they were unknown.
pub(super) type History = VecDeque<(Instant, Option<Counts>)>;

pub(super) struct Monitor {
    overview: Overview,
    pub(super) clock: Arc<dyn Clock>,
    board: watch::Sender<Board>,
    counting: Mutex<Option<AbortOnDropHandle<()>>>,
}

/// The latest knowledge about the queues. It keeps the queues of the last successful count.
#[derive(Default)]
pub(super) struct Board {
    pub(super) queues: Vec<QueueStatus>,
    /// The reason why the last count has failed.
    failure: Option<String>,
    /// The end of the last successful count, and the time that it took.
    pub(super) counted_at: Option<Instant>,
    took: Duration,
    /// The start of the count that runs.
    started_at: Option<Instant>,
    next_at: Option<Instant>,
    pub(super) totals: History,
    histories: HashMap<(String, Option<String>), History>,
}

impl Monitor {
    pub(super) fn new(overview: Overview) -> Self {
        Self {
            clock: overview.broker.clock(),
            overview,
            board: watch::Sender::default(),
            counting: Mutex::default(),
        }
    }

    /// Starts a count if one is due, waits a moment for it, and passes the board and the time to `read`.
    pub(super) async fn read<T>(&self, read: impl FnOnce(&Board, Instant) -> T) -> T {
        let now = self.clock.now();
        if self.board.send_if_modified(|board| board.begin(now)) {
            let (overview, board, clock) =
                (self.overview.clone(), self.board.clone(), Arc::clone(&self.clock));
            let count = tokio::spawn(async move {
                let queues = overview.read().await;
                board.send_modify(|board| board.end(queues, clock.now()));
            });
            *self.counting.lock().unwrap_or_else(PoisonError::into_inner) =
                Some(AbortOnDropHandle::new(count));
        }
        let (mut board, is_first) = (self.board.subscribe(), self.board.borrow().next_at.is_none());
        let counted = async { board.wait_for(|board| board.started_at.is_none()).await.is_ok() };
        within(&*self.clock, if is_first { SILENCE } else { WAIT }, counted).await;
        read(&self.board.borrow(), self.clock.now())
    }
}

impl Board {
    /// Returns true if the caller must count now.
    fn begin(&mut self, now: Instant) -> bool {
        let is_due = self.started_at.is_none() && self.next_at.is_none_or(|next_at| next_at <= now);
        self.started_at = self.started_at.or(is_due.then_some(now));
        is_due
    }

    fn end(&mut self, queues: Result<Vec<QueueStatus>>, now: Instant) {
        let took = self.started_at.take().map(|start| now - start).unwrap_or_default();
        // If no queue can be counted, the fault is that of the broker.
        let error = match &queues {
            Ok(queues) if queues.iter().any(|status| status.counts.is_ok()) => None,
            Ok(queues) => queues.iter().find_map(|status| status.counts.as_ref().err()),
            Err(error) => Some(error),
        };
        let failure = error.map(|error| Chain(error).to_string());
        // A count that spans an outage says nothing about the load that counting causes.
        let pause = if failure.is_none() { took.min(self.took * 2 + PAUSE) * 4 } else { PAUSE };
        self.next_at = Some(after(now, pause.max(PAUSE)));
        if failure.is_none() {
            (self.counted_at, self.took) = (Some(now), pause / 4);
        }
        self.failure = failure;
        if let Ok(queues) = queues {
            self.queues = queues;
        }
        self.record(now);
    }

    fn record(&mut self, now: Instant) {
        let (mut earlier, mut total) = (std::mem::take(&mut self.histories), None);
        let add = |history: &mut History, counts| {
            history.drain(..history.partition_point(|(time, _)| after(*time, HISTORY) < now));
            history.push_back((now, counts));
        };
        let mut dead_letter_queues = HashSet::new();
        for status in &self.queues {
            let key = (status.queue.clone(), status.group.clone());
            let counts = status.counts.as_ref().ok().copied().filter(|_| self.failure.is_none());
            let mut history = earlier.remove(&key).unwrap_or_default();
            add(&mut history, counts);
            self.histories.insert(key, history);
            // Queues can share their dead-letter queue.
            let mut is_first = || dead_letter_queues.insert(&status.dead_letter_queue);
            let own = counts
                .map(|counts| Counts { dead_letters: counts.dead_letters.filter(|_| is_first()), ..counts });
            total = total.into_iter().chain(own).reduce(sum);
        }
        add(&mut self.totals, total);
    }

    /// Returns the reason why the counts are unknown now.
    pub(super) fn outage(&self, now: Instant) -> Option<String> {
        let silence =
            self.started_at.map(|start| now - start).filter(|silence| *silence >= SILENCE.max(self.took * 3));
        self.failure
            .clone()
            .or(silence.map(|silence| format!("The broker has not answered for {}.", age(silence))))
    }

    pub(super) fn find(&self, queue: &str, group: Option<&str>) -> Option<&QueueStatus> {
        self.queues.iter().find(|status| status.queue == queue && status.group.as_deref() == group)
    }

    pub(super) fn history(&self, status: &QueueStatus) -> &History {
        static EMPTY: History = History::new();
        self.histories.get(&(status.queue.clone(), status.group.clone())).unwrap_or(&EMPTY)
    }
}

fn sum(one: Counts, other: Counts) -> Counts {
    let add = |one: Option<u64>, other| one.into_iter().chain(other).reduce(u64::saturating_add);
    Counts {
        ready: one.ready.saturating_add(other.ready),
        delayed: add(one.delayed, other.delayed),
        in_flight: add(one.in_flight, other.in_flight),
        dead_letters: add(one.dead_letters, other.dead_letters),
        oldest: one.oldest.max(other.oldest),
    }
}
