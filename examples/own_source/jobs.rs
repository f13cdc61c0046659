//! A job server in this process. It stands for the client of your queue.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use windlass::clock::{Clock, LONGEST_WAIT, SystemClock, after, within};
use windlass::{Error, ErrorKind, Message, Result};

/// A reserved job.
pub(crate) struct Job {
    /// Each delivery has another one, so that a late settlement cannot affect the next delivery.
    reservation: u64,
    pub(crate) message: Message,
}

#[derive(Clone, Default)]
pub(crate) struct Jobs {
    state: Arc<Mutex<State>>,
    changed: Arc<Notify>,
}

#[derive(Default)]
struct State {
    /// By the time at which they are due, and their number.
    waiting: BTreeMap<(Instant, u64), Message>,
    reserved: HashMap<u64, Message>,
    buried: Vec<Message>,
    last_number: u64,
}

impl Jobs {
    pub(crate) fn put(&self, message: Message, delay: Duration) {
        let state = &mut *self.lock();
        state.last_number += 1;
        state.waiting.insert((after(SystemClock.now(), delay), state.last_number), message);
        self.changed.notify_waiters();
    }

    /// Waits for a job, and hides it from other callers.
    pub(crate) async fn reserve(&self) -> Job {
        loop {
            let changed = self.changed.notified();
            match self.try_reserve() {
                Ok(job) => return job,
                Err(wait) => _ = within(&SystemClock, wait, changed).await,
            }
        }
    }

    /// Returns a job, or the time until the next one is due.
    fn try_reserve(&self) -> Result<Job, Duration> {
        let mut state = self.lock();
        let first = state.waiting.first_entry().ok_or(LONGEST_WAIT)?;
        let (due, reservation) = *first.key();
        if SystemClock.now() < due {
            return Err(due - SystemClock.now());
        }
        let message = first.remove();
        state.reserved.insert(reservation, message.clone());
        Ok(Job { reservation, message })
    }

    pub(crate) async fn delete(&self, job: &Job) -> Result<()> {
        let deleted = self.lock().reserved.remove(&job.reservation);
        deleted.map(drop).ok_or_else(|| Error::new(ErrorKind::Stale, "settle"))
    }

    /// Returns a job to the queue, with the attempt of its next delivery.
    pub(crate) async fn release(&self, job: &Job, attempt: u32, delay: Duration) -> Result<()> {
        self.delete(job).await?;
        self.put(job.message.clone().with_attempt(attempt), delay);
        Ok(())
    }

    /// Replaces a job with a dead letter.
    pub(crate) async fn bury(&self, job: &Job, letter: Message) -> Result<()> {
        self.delete(job).await?;
        self.lock().buried.push(letter);
        Ok(())
    }

    pub(crate) fn buried(&self) -> Vec<Message> {
        self.lock().buried.clone()
    }

    /// Takes all reserved jobs back, as a server does when a connection ends.
    #[cfg(test)]
    pub(crate) fn disconnect(&self) {
        let reserved = std::mem::take(&mut self.lock().reserved);
        reserved.into_values().for_each(|message| self.put(message, Duration::ZERO));
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
