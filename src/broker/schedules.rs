//! The part of a schedule that needs the broker's state: checks that a queue can take its messages, and registers it.
//!
//! The `schedule` module computes the ticks, and publishes them.

use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use uuid::Uuid;

use super::backend::refusals::cannot_schedule;
use super::backend::{RegisterSchedule, Registration};
use super::{Broker, name_queue};
use crate::codec::queue::check_name;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;

pub(crate) const START: &str = "start schedule";

/// All that a program has said about a schedule.
#[derive(Clone)]
pub(crate) struct Definition {
    pub(crate) queue: String,
    pub(crate) name: String,
    /// The expression or the interval, and the time zone.
    pub(crate) times: String,
    pub(crate) message: Message,
}

impl Definition {
    /// Returns true if the two would publish different jobs under one name, so that one would lose the ticks they share.
    fn conflicts_with(&self, other: &Self) -> bool {
        let is_same = self.times == other.times
            && self.message.body() == other.message.body()
            && self.message.headers() == other.message.headers();
        self.queue == other.queue && self.name == other.name && !is_same
    }
}

/// The schedules that run on one connection.
#[derive(Default)]
pub(super) struct Running(Mutex<Vec<Weak<Definition>>>);

impl Broker {
    /// Reserves the name of a schedule on this connection, until the result is dropped.
    pub(crate) fn define_schedule(&self, definition: Definition) -> Result<Arc<Definition>> {
        let Definition { queue, message, .. } = &definition;
        check_name(START, queue)?;
        // Any window shows whether the queue has deduplication at all.
        if (self.0.facts.check_window)(queue, Duration::from_secs(1))
            .is_err_and(|error| error.kind() == ErrorKind::Unsupported)
        {
            return Err(cannot_schedule().with_context("queue", queue));
        }
        self.0.facts.check_message(&self.compress(message.clone())?, "queue", queue)?;

        let mut running = self.0.schedules.0.lock();
        running.retain(|other| other.strong_count() > 0);
        if running.iter().filter_map(Weak::upgrade).any(|other| definition.conflicts_with(&other)) {
            let text = "another schedule for this queue has the same name; give each a unique name, or drop the \
                        handle of the old one first";
            return Err(Error::new(ErrorKind::Invalid, START)
                .with_message(text)
                .with_context("queue", queue));
        }
        let definition = Arc::new(definition);
        running.push(Arc::downgrade(&definition));
        Ok(definition)
    }

    /// Registers a schedule with the backend, which replies with the time of its first start.
    ///
    /// The key and the checksum are stored. If their derivation changes, each schedule counts as new, and loses its missed
    /// tick.
    pub(crate) async fn register_schedule(
        &self,
        definition: &Definition,
        now: SystemTime,
    ) -> Result<Registration> {
        let Definition { queue, name, times, .. } = definition;
        let hash = |text: &str| Uuid::new_v5(&Uuid::NAMESPACE_OID, text.as_bytes());
        let (key, checksum) =
            (&format!("windlass-schedule-{}", hash(name)), (hash(times).as_u128() % 1_000) as u16);
        let request = RegisterSchedule { queue, key, checksum, now };
        self.call(START, |backend| backend.register_schedule(request)).await.map_err(name_queue(queue))
    }
}
