//! Decides how many fetches run at once, for brokers such as SQS that limit the size of each. Does no I/O.

/// The running fetches. Beside the main one, which plans and waits for messages, there can be extra ones.
///
/// Their number doubles with each round of full replies, and falls when replies are short. So a quiet queue has none.
///
/// Each [`begin`](Self::begin) needs one [`end`](Self::end), also after an error, and each extra fetch also an
/// [`end_extra`](Self::end_extra). Otherwise, the engine waits for messages that never come.
pub(super) struct ParallelFetches {
    /// The number of messages in a full reply.
    size: usize,
    /// The driver's limit for extra fetches, the number that recent replies justify, and the number that run.
    max_extra: usize,
    allowed_extra: usize,
    extra: usize,
    /// The number of messages for which all running fetches have asked.
    requested: usize,
}

impl ParallelFetches {
    pub(super) fn new(size: usize, fetches: usize) -> Self {
        Self {
            size: size.max(1),
            max_extra: fetches.saturating_sub(1),
            allowed_extra: 0,
            extra: 0,
            requested: 0,
        }
    }

    /// Changes the number of fetches that may run at once.
    pub(super) fn allow(&mut self, fetches: usize) {
        self.max_extra = fetches.saturating_sub(1);
    }

    pub(super) fn requested(&self) -> usize {
        self.requested
    }

    pub(super) fn has_extra(&self) -> bool {
        self.extra > 0
    }

    /// Begins the planned fetch. Returns the number of messages to ask for.
    pub(super) fn begin(&mut self, room: usize) -> usize {
        self.requested += room.min(self.size);
        room.min(self.size)
    }

    /// Begins an extra fetch, if a full one fits. Returns the number of messages to ask for.
    pub(super) fn begin_extra(&mut self, room: usize) -> Option<usize> {
        (self.extra < self.allowed_extra && room >= self.size).then(|| {
            self.extra += 1;
            self.begin(room)
        })
    }

    /// Ends a fetch that has asked for `max` messages. After an error, `received` is 0.
    pub(super) fn end(&mut self, max: usize, received: usize) {
        self.requested -= max;
        self.allowed_extra = match received {
            0 => self.allowed_extra / 2,
            _ if received < max => self.allowed_extra.saturating_sub(1),
            _ if max < self.size => self.allowed_extra,
            _ => (self.allowed_extra + 1).min(self.max_extra),
        };
    }

    /// Notes that the fetch of the last [`end`](Self::end) was an extra one.
    pub(super) fn end_extra(&mut self) {
        self.extra -= 1;
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use super::ParallelFetches;

    #[test]
    fn fetches_double_while_replies_are_full_and_end_when_the_queue_is_empty() {
        let mut parallel_fetches = ParallelFetches::new(10, 6);
        let counts = [10, 10, 10, 10, 0, 3, 3].map(|received| {
            let first = parallel_fetches.begin(1_000);
            let extra: Vec<_> = from_fn(|| parallel_fetches.begin_extra(1_000)).collect();
            assert_eq!(parallel_fetches.requested(), 10 + 10 * extra.len());
            parallel_fetches.end(first, received);
            for max in &extra {
                parallel_fetches.end(*max, received);
                parallel_fetches.end_extra();
            }
            1 + extra.len()
        });
        assert_eq!(counts, [1, 2, 4, 6, 6, 1, 1]);
        assert_eq!((parallel_fetches.requested(), parallel_fetches.has_extra()), (0, false));
    }
}
