//! Notices the deliveries of a durable consumer that have gone to another source. The server numbers them without gaps.

use std::sync::{Arc, Weak};

use super::delivery::Epoch;
use super::receiver::Delivered;

#[derive(Default)]
pub(super) struct Gaps {
    /// The last delivery. Only numbers of one epoch can be compared.
    last: Option<(Weak<Epoch>, u64)>,
    pub(super) has_any: bool,
}

impl Gaps {
    pub(super) fn note(&mut self, delivered: &Delivered) {
        let epoch = &delivered.batch.epoch;
        let number = delivered.numbers.position.consumer_seq;
        if let Some((last_epoch, last)) = self.last.replace((Arc::downgrade(epoch), number)) {
            self.has_any |= last_epoch.as_ptr() == Arc::as_ptr(epoch) && number > last.saturating_add(1);
        }
    }
}
