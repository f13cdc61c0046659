//! Notices a source whose retries do not raise the attempt. Does no I/O, and takes the time as an argument.
//!
//! Such a source may also give each delivery a new id, so the body identifies a message here. Different messages can have
//! the same body, so one return proves nothing.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::time::Instant;

use rustc_hash::FxBuildHasher;

use crate::clock::after;
use crate::message::Message;
use crate::source::{Nack, Receipt};

/// The number of returns in a row that are enough, if they have the same id, and if only their bodies are equal.
const RETURNS_WITH_ID: u32 = 2;
const RETURNS_WITHOUT_ID: u32 = 10;

/// The attempt that shows a real count. Attempt 2 can come from a flag such as `redelivered`.
const COUNTED_ATTEMPT: u32 = 3;

/// The limit for remembered retries, which other consumers may receive.
const MAX_RETRIES: usize = 10_000;

#[derive(Default)]
pub(super) struct AttemptCheck {
    is_decided: bool,
    /// By the number of the receipt.
    in_flight: HashMap<u64, InFlight>,
    /// By the hash of the body.
    retries: HashMap<u64, Retry>,
}

struct InFlight {
    message: Message,
    /// The number of its retries in a row that have not raised the attempt.
    returns: u32,
}

struct Retry {
    id: String,
    attempt: u32,
    due: Instant,
    returns: u32,
}

impl AttemptCheck {
    /// Returns true, once, when the fault is evident.
    pub(super) fn note_delivery(&mut self, message: &Message, receipt: &Receipt, now: Instant) -> bool {
        if self.is_decided {
            return false;
        }
        let retry = self.take_retry(message, now).filter(|retry| message.attempt() <= retry.attempt);
        let returns = retry.as_ref().map_or(0, |retry| retry.returns + 1);
        let has_same_id = retry.is_some_and(|retry| retry.id == message.id());
        let is_faulty = returns >= if has_same_id { RETURNS_WITH_ID } else { RETURNS_WITHOUT_ID };
        if is_faulty || message.attempt() >= COUNTED_ATTEMPT {
            *self = Self { is_decided: true, ..Self::default() };
        } else {
            self.in_flight.insert(receipt.number(), InFlight { message: message.clone(), returns });
        }
        is_faulty
    }

    /// Takes the retry that this delivery may be.
    fn take_retry(&mut self, message: &Message, now: Instant) -> Option<Retry> {
        if self.retries.is_empty() {
            return None;
        }
        let body = FxBuildHasher.hash_one(message.body());
        self.retries.get(&body).filter(|retry| retry.id == message.id() || retry.due <= now)?;
        self.retries.remove(&body)
    }

    pub(super) fn note_nack(&mut self, receipt: &Receipt, nack: &Nack, now: Instant) {
        let Some(InFlight { message, returns }) = self.in_flight.remove(&receipt.number()) else { return };
        if matches!(nack, Nack::Retry { .. }) && self.retries.len() < MAX_RETRIES {
            let retry = Retry {
                id: message.id().to_owned(),
                attempt: message.attempt(),
                due: after(now, nack.delay()),
                returns,
            };
            self.retries.entry(FxBuildHasher.hash_one(message.body())).or_insert(retry);
        }
    }

    pub(super) fn note_end(&mut self, receipt: &Receipt) {
        self.in_flight.remove(&receipt.number());
    }
}
