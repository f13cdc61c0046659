//! A broker that delivers a retry before unread messages.

use std::collections::{BTreeMap, HashMap};
use std::sync::Mutex;
use std::time::Instant;

use windlass::clock::{Clock, ControlledClock};
use windlass::engine::{Action, Driver, Fetch, SourceFacts};
use windlass::source::Capabilities;
use windlass::{Message, Result};

/// Wraps a memory driver, for which a delayed message stays in flight.
pub(crate) struct Overtaking<D> {
    driver: D,
    clock: ControlledClock,
    delayed: Mutex<BTreeMap<(Instant, u64), Message>>,
    /// The number of deliveries of each message, if it replaces the attempt.
    deliveries: Option<Mutex<HashMap<String, u32>>>,
}

impl<D> Overtaking<D> {
    pub(crate) fn new(driver: D, clock: ControlledClock, counts_deliveries: bool) -> Self {
        Self { driver, clock, delayed: Mutex::default(), deliveries: counts_deliveries.then(Mutex::default) }
    }

    fn due(&self) -> Option<(Message, u64)> {
        let mut delayed = self.delayed.lock().unwrap();
        let ((_, token), message) =
            delayed.first_entry().filter(|next| next.key().0 <= self.clock.now())?.remove_entry();
        Some((message, token))
    }

    fn count(&self, message: Message) -> Message {
        let Some(deliveries) = &self.deliveries else { return message };
        let count = *deliveries
            .lock()
            .unwrap()
            .entry(message.id().into())
            .and_modify(|count| *count += 1)
            .or_insert(1);
        message.with_attempt(count)
    }
}

impl<D: Driver<Token = u64>> Driver for Overtaking<D> {
    type Token = u64;

    fn queue_name(&self) -> &str {
        self.driver.queue_name()
    }

    fn facts(&self) -> SourceFacts {
        let capabilities =
            Capabilities::new().with_retries_overtake(true).with_exact_attempts(self.deliveries.is_none());
        SourceFacts::new("overtaking", capabilities)
    }

    async fn fetch(&self, Fetch { max, .. }: Fetch) -> Result<Vec<(Message, u64)>> {
        let mut fetched: Vec<_> = std::iter::from_fn(|| self.due()).take(max).collect();
        fetched.extend(self.driver.fetch(Fetch::new(max - fetched.len())).await?);
        Ok(fetched.into_iter().map(|(message, token)| (self.count(message), token)).collect())
    }

    async fn settle(&self, batch: &[(u64, Action)]) -> Result<Vec<Result<()>>> {
        let mut results = Vec::new();
        for one in batch {
            if let (token, Action::Retry { message, delay }) = one {
                self.delayed.lock().unwrap().insert((self.clock.now() + *delay, *token), message.clone());
                results.push(Ok(()));
            } else {
                results.extend(self.driver.settle(std::slice::from_ref(one)).await?);
            }
        }
        Ok(results)
    }
}
