//! Buffers the messages that the broker has pushed to a consumer, and limits their total size. RabbitMQ's prefetch
//! limits only their number, so large messages could otherwise exhaust the memory.

use std::collections::VecDeque;
use std::mem::take;

use crate::message::Message;
use crate::source::Prefetch;

/// The messages that have arrived, and that the program has not fetched yet. Each has a *token* `T`, with which the
/// driver acks or requeues it.
///
/// While the buffer is above its limit, the content of a new message is dropped, and only its token is kept in
/// `overflow`. The message is not lost, because it is still unacked on the broker. All later messages go there, too,
/// even if there is room again, because they would overtake it. On `has_overflow`, the driver must stop the deliveries,
/// take the tokens with `truncate`, and requeue them.
pub(crate) struct Pushed<T> {
    messages: VecDeque<(Message, T)>,
    overflow: Vec<T>,
    /// The total size of `messages`. It can exceed `limit` by one message, so a message of any size gets through.
    bytes: usize,
    /// `None` if no message may be dropped.
    limit: Option<usize>,
}

impl<T> Pushed<T> {
    pub(crate) fn new() -> Self {
        Self { messages: VecDeque::new(), overflow: Vec::new(), bytes: 0, limit: None }
    }

    /// An ordered source gets no limit, because a requeue can change the order of its messages.
    pub(crate) fn set_limit(&mut self, limits: Prefetch) {
        self.limit = (!limits.ordered).then_some(limits.bytes);
    }

    /// Returns the number of messages that can be fetched.
    pub(crate) fn len(&self) -> usize {
        self.messages.len()
    }

    /// Unlike `len`, this also counts the overflow.
    pub(crate) fn is_empty(&self) -> bool {
        self.messages.is_empty() && self.overflow.is_empty()
    }

    #[cfg(feature = "rabbitmq")]
    pub(crate) fn first(&self) -> Option<&Message> {
        self.messages.front().map(|(message, _)| message)
    }

    pub(crate) fn has_overflow(&self) -> bool {
        !self.overflow.is_empty()
    }

    pub(crate) fn push(&mut self, message: Message, token: T) {
        if self.has_overflow() || self.limit.is_some_and(|limit| self.bytes > limit) {
            self.overflow.push(token);
        } else {
            self.bytes += message.size();
            self.messages.push_back((message, token));
        }
    }

    /// Returns a fetched message to its place, behind those that are `earlier`. Ignores the limit.
    #[cfg(feature = "rabbitmq")]
    pub(crate) fn restore(&mut self, message: Message, token: T, earlier: impl Fn(&T) -> bool) {
        self.bytes += message.size();
        self.messages.insert(self.messages.partition_point(|(_, other)| earlier(other)), (message, token));
    }

    /// Takes up to `max` messages. Stops after the message with which they reach `bytes`.
    pub(crate) fn fetch(&mut self, max: usize, bytes: usize) -> Vec<(Message, T)> {
        let (mut fetched, before) = (Vec::with_capacity(max.min(self.len())), self.bytes);
        while fetched.len() < max
            && before - self.bytes < bytes
            && let Some((message, token)) = self.messages.pop_front()
        {
            self.bytes -= message.size();
            fetched.push((message, token));
        }
        fetched
    }

    /// Keeps the first `count` messages. Returns the tokens of all others, the overflow included.
    pub(crate) fn truncate(&mut self, count: usize) -> Vec<T> {
        let surplus = self.messages.split_off(count.min(self.len()));
        self.bytes -= surplus.iter().map(|(message, _)| message.size()).sum::<usize>();
        surplus.into_iter().map(|(_, token)| token).chain(take(&mut self.overflow)).collect()
    }

    #[cfg(any(test, feature = "amqp10"))]
    pub(crate) fn retain(&mut self, stays: impl Fn(&T) -> bool) {
        self.messages.retain(|(_, token)| stays(token));
        self.overflow.retain(stays);
        self.bytes = self.messages.iter().map(|(message, _)| message.size()).sum();
    }
}

#[test]
fn no_message_overtakes_the_overflow() {
    let (mut pushed, ten_bytes) = (Pushed::new(), Message::new("12345678").with_id("id"));
    pushed.set_limit(Prefetch::default().with_bytes(25));
    (0..5).for_each(|token| pushed.push(ten_bytes.clone(), token));
    assert_eq!((pushed.len(), pushed.fetch(9, 11).len()), (3, 2));
    pushed.push(ten_bytes.clone(), 5);
    pushed.retain(|token| *token != 4);
    assert_eq!((pushed.len(), pushed.truncate(0)), (1, vec![2, 3, 5]));

    pushed.set_limit(Prefetch::default().with_bytes(25).with_ordered(true));
    (0..5).for_each(|token| pushed.push(ten_bytes.clone(), token));
    assert_eq!((pushed.len(), pushed.has_overflow()), (5, false));
}
