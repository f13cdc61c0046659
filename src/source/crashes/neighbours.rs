//! Lets the consumers and streams of a tokio runtime wait while one of them runs a prime suspect.
//!
//! A crash ends them all. Without this, a poison message in one queue would dead-letter the slow jobs of another.
//!
//! Each consumer or stream is a *member* of its runtime's group, and the others are its neighbours. One member at a time
//! can make a *request* with `exclude`. The others then return their messages, leave `active`, and wait in `stand_by`.
//! The request ends when its `Exclusion` is dropped, or when a waiting member reaches its time limit.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::{self, Handle};
use tokio::sync::Notify;

use super::{CLEARING_TIMEOUT, Suspicion};
use crate::clock::{Clock, within};

#[derive(Default)]
struct Group {
    state: Mutex<State>,
    /// A `watch` channel would wake the members in a random order.
    changed: Notify,
}

impl Group {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns the result of `change`, and wakes the members if it is true.
    fn update(&self, change: impl FnOnce(&mut State) -> bool) -> bool {
        let has_changed = change(&mut self.lock());
        if has_changed {
            self.changed.notify_waiters();
        }
        has_changed
    }
}

/// One group for each runtime, so that tests in one process do not wait for each other.
static GROUPS: Mutex<Vec<(runtime::Id, Weak<Group>)>> = Mutex::new(Vec::new());

#[derive(Default)]
struct State {
    request: Option<Request>,
    /// The members that may hold messages.
    active: BTreeSet<u64>,
}

#[derive(Clone)]
struct Request {
    number: u64,
    member: u64,
    /// The queue of the suspect.
    queue: Arc<str>,
    /// The longest wait of the other members.
    limit: Duration,
}

fn next_number() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Relaxed)
}

fn current_group() -> Arc<Group> {
    let Ok(runtime) = Handle::try_current().map(|runtime| runtime.id()) else { return Arc::default() };
    let mut groups = GROUPS.lock();
    groups.retain(|(_, group)| group.strong_count() > 0);
    let known = groups.iter().filter(|(id, _)| *id == runtime).find_map(|(_, group)| group.upgrade());
    known.unwrap_or_else(|| {
        let group = Arc::default();
        groups.push((runtime, Arc::downgrade(&group)));
        group
    })
}

fn end_request(group: &Group, number: u64) {
    group.update(|state| state.request.take_if(|request| request.number == number).is_some());
}

/// Returns the reason why a member waits for the suspect of this queue.
pub(crate) fn explain_suspect_of(queue: &str) -> String {
    format!(
        "messages have to wait while this process runs a possible poison message from the queue {queue:?} in \
         isolation"
    )
}

/// The membership of one consumer or stream. Dropping it leaves the group.
pub(crate) struct Neighbours {
    group: Arc<Group>,
    member: u64,
    queue: Arc<str>,
    clock: Arc<dyn Clock>,
}

/// Keeps the other members waiting until it is dropped.
pub(crate) struct Exclusion {
    group: Arc<Group>,
    number: u64,
}

impl Neighbours {
    pub(crate) fn join(queue: Arc<str>, clock: Arc<dyn Clock>) -> Self {
        let neighbours = Self { group: current_group(), member: next_number(), queue, clock };
        neighbours.group.update(|state| state.active.insert(neighbours.member));
        neighbours
    }

    /// Asks the others to wait, and gives them some time to end their calls. Returns `None` if one of them has asked first.
    pub(crate) async fn exclude(&self, suspicion: Suspicion) -> Option<Exclusion> {
        let limit = CLEARING_TIMEOUT * 2 + suspicion.time_alone();
        let number = next_number();
        let is_first = self.group.update(|state| {
            let is_first = self.request_of_other(state).is_none();
            if is_first {
                state.request =
                    Some(Request { number, member: self.member, queue: Arc::clone(&self.queue), limit });
            }
            is_first
        });
        let exclusion = is_first.then(|| Exclusion { group: Arc::clone(&self.group), number })?;
        within(&*self.clock, CLEARING_TIMEOUT, self.until(|state| state.active.len() <= 1)).await;
        Some(exclusion)
    }

    /// Returns the queue of a suspect for which this member must return its messages, and then [`stand_by`](Self::stand_by).
    pub(crate) fn excluded_by(&self) -> Option<Arc<str>> {
        self.request_of_other(&self.group.lock()).map(|request| Arc::clone(&request.queue))
    }

    pub(crate) async fn until_excluded(&self) {
        self.until(|state| self.request_of_other(state).is_some()).await;
    }

    /// Waits until this member may go on. `cleared` ends when it holds no more messages.
    pub(crate) async fn stand_by(&self, cleared: impl Future<Output = ()>) {
        let Some(request) = self.request_of_other(&self.group.lock()).cloned() else { return };
        let report = async {
            cleared.await;
            self.group.update(|state| state.active.remove(&self.member));
            std::future::pending().await
        };
        let ended =
            self.until(|state| state.request.as_ref().is_none_or(|current| current.number != request.number));
        tokio::select! {
            biased;
            _ = within(&*self.clock, request.limit, ended) => end_request(&self.group, request.number),
            () = report => {}
        }
        self.group.update(|state| state.active.insert(self.member));
    }

    fn request_of_other<'a>(&self, state: &'a State) -> Option<&'a Request> {
        state.request.as_ref().filter(|request| request.member != self.member)
    }

    async fn until(&self, is_done: impl Fn(&State) -> bool) {
        loop {
            let changed = self.group.changed.notified();
            if is_done(&self.group.lock()) {
                return;
            }
            changed.await;
        }
    }
}

impl Drop for Neighbours {
    fn drop(&mut self) {
        self.group.update(|state| state.active.remove(&self.member));
    }
}

impl Drop for Exclusion {
    fn drop(&mut self) {
        end_request(&self.group, self.number);
    }
}
