//! The limits for fetching messages in advance.

use std::time::Duration;

/// The limits within which a source fetches messages in advance. See [`set_prefetch`](super::MessageSource::set_prefetch).
///
/// All unsettled messages count, also those that were received. At a limit, the source fetches only for calls of
/// `receive` that wait. So a message that exceeds the limit is still delivered.
///
/// ```
/// use windlass::source::Prefetch;
///
/// let source = windlass::memory::MemoryBroker::new().queue("images").source();
/// source.set_prefetch(Prefetch::default().with_messages(100).with_bytes(8 << 20));
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Prefetch {
    /// The limit for the number of messages. Default: none, but a source buffers at most 1,000.
    pub messages: usize,
    /// The limit for the size of their ids, headers and bodies. Default: 64 MiB.
    pub bytes: usize,
    /// True if prefetched messages stay until they are received or the source is released. Default: false, so they
    /// return to the queue after 10 s or a quarter of their lease, whichever is shorter, and can lose their place.
    pub ordered: bool,
    /// Set by a consumer with keys, for a partitioned source.
    pub(crate) partitions: Option<PartitionLimits>,
    /// The whole prefetch of a keyed queue with a single active consumer, if the program has chosen it. Unlike `messages`, it
    /// depends on no other setting and on no measurement.
    pub(crate) of_single_consumer: Option<usize>,
    /// Only [`tell_engine`](super::tell_engine) sets it. Limits without one leave it as it is.
    pub(crate) reader: Reader,
}

/// The consumer or the stream that reads a source. The default stands for a tool, or for plain calls of `receive`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Reader {
    /// True for a stream, whose loop takes the place of the workers.
    pub(crate) is_stream: bool,
    /// True if it keeps each delivery for as long as the program works on it, so that the broker needs no timeout.
    pub(crate) keeps_deliveries: bool,
    /// The longest `timeout` of a consumer and its routes.
    pub(crate) call_timeout: Option<Duration>,
    /// True if it needs the number of [crashes](super::crashes). The source may then replace a message with a copy, to count
    /// them.
    ///
    /// All consumers and streams set it, except the outbox relay. So the engine also uses it to tell them from tools and
    /// from plain calls of `receive`: for its warnings about keys, and to choose a retry store.
    pub(crate) counts_crashes: bool,
    /// True if it orders the messages by their own keys: with `ordered_by_key`, or by default on a keyed queue whose
    /// order is left to the consumer. That order applies only while the broker keeps none.
    pub(crate) is_ordered_by_key: bool,
    /// True if a failed message with a key waits in the process, as with `ordered_by`.
    pub(crate) retries_in_place: bool,
    /// True if it receives through a wrapper. Each receipt then gets a [`DropGuard`](super::DropGuard).
    pub(crate) is_behind_wrapper: bool,
}

/// The prefetch in two parts: a pool that any partition may fill, and a reserve of which each has an equal share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PartitionLimits {
    pub(crate) pooled_messages: usize,
    pub(crate) pooled_bytes: usize,
    pub(crate) reserved_messages: usize,
    pub(crate) reserved_bytes: usize,
}

impl Prefetch {
    /// The default of `max_prefetch`.
    pub(crate) const DEFAULT_MAX: usize = 2_000;

    /// Returns the prefetch of a single active consumer that asks for `messages`. AMQP has 16 bits for it, and 0 means no
    /// limit.
    pub(crate) fn for_single_consumer(messages: usize) -> usize {
        messages.clamp(1, u16::MAX.into())
    }

    /// Sets [`messages`](Self::messages).
    #[must_use]
    pub fn with_messages(mut self, messages: usize) -> Self {
        self.messages = messages;
        self
    }

    /// Sets [`bytes`](Self::bytes).
    #[must_use]
    pub fn with_bytes(mut self, bytes: usize) -> Self {
        self.bytes = bytes;
        self
    }

    /// Sets [`ordered`](Self::ordered).
    #[must_use]
    pub fn with_ordered(mut self, ordered: bool) -> Self {
        self.ordered = ordered;
        self
    }
}

impl Default for Prefetch {
    fn default() -> Self {
        Self {
            messages: usize::MAX,
            bytes: 64 << 20,
            ordered: false,
            partitions: None,
            of_single_consumer: None,
            reader: Reader::default(),
        }
    }
}
