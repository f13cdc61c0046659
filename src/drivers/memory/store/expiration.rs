//! Removes the messages that have waited for longer than their expiration.
//!
//! As on RabbitMQ, a queue with the settings of `create_queue` dead-letters them. They wait in it until someone looks at the
//! dead letters.

use std::time::Instant;

use super::{Queue, Store, Stored};
use crate::codec::queue::origin_of;
use crate::drivers::rabbitmq::facts::cause_of_death;
use crate::source::DeadLetter;

impl Stored {
    fn is_expired(&self, now: Instant) -> bool {
        self.expires_at.is_some_and(|end| end <= now)
    }
}

impl Queue {
    /// Looks only at the head of the queue, as RabbitMQ does. So other messages need no index and no timer.
    pub(super) fn remove_expired(&mut self, now: Instant) {
        while self.ready.front().is_some_and(|head| head.is_expired(now))
            && let Some(head) = self.ready.pop_front()
        {
            self.leave_line(head.number);
            if let Some(expired) = &mut self.expired {
                expired.push(head);
            }
        }
    }
}

impl Store {
    /// Brings a dead-letter queue the messages that have expired in its queue. Does nothing for any other name.
    pub(crate) fn collect_expired(&mut self, dead_letters: &str, now: Instant) {
        let Some(name) = origin_of(dead_letters).filter(|_| self.queues.contains_key(dead_letters)) else {
            return;
        };
        let Some(origin) = self.queues.get_mut(name).filter(|origin| origin.expired.is_some()) else {
            return;
        };
        origin.advance(now);
        let expired = origin.expired.replace(Vec::new()).unwrap_or_default();
        let wall = self.clock.wall();
        let Some(queue) = self.queues.get_mut(dead_letters) else { return };
        for Stored { message, expires_at, .. } in expired {
            let end = expires_at.unwrap_or(now);
            let at = wall.checked_sub(now.saturating_duration_since(end)).unwrap_or(wall);
            let record = DeadLetter::new(cause_of_death("expired"), message.attempt(), name, at);
            queue.publish(&record.write_to(&message), end);
        }
    }
}
