//! The messages in a queue, and the way in which they are consumed.

use std::iter::repeat_n;
use std::time::Duration;

use futures::TryStreamExt;
use serde::{Deserialize, Serialize};
use windlass::{Broker, Message};

pub(crate) const SMALL_BYTES: usize = 200;
pub(crate) const MEDIUM_BYTES: usize = 32_000;
const LARGE_BYTES: usize = 1_000_000;
const DIGITS: usize = 8;

/// The body of a message that always fails.
pub(crate) const BAD: &str = "bad";
/// The body of a message of the large tenant.
pub(crate) const CROWD: &str = "crowd";
/// The header with the key of a message.
pub(crate) const KEY: &str = "key";

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Keys {
    None,
    /// This many keys take turns.
    Cycle(usize),
    /// This many keys occur in random order.
    Random(usize),
    /// Each key has this many messages in a row.
    Bursts(usize),
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Priorities {
    None,
    /// The priorities 1 to 5 take turns.
    Mixed,
    /// The healthy messages have 9, and the crowd has this one.
    Urgent {
        crowd: Option<u8>,
    },
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Order {
    None,
    ByKey,
    /// By the groups of a FIFO queue of SQS.
    Fifo,
    /// By a keyed queue with a limit of 1.
    KeyedQueue,
    /// A plain queue with the same messages as `KeyedQueue`.
    KeysIgnored,
}

/// The way in which the program gets its messages. All but the first have only healthy ones, and do no work.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Reader {
    Consumer,
    BatchConsumer,
    /// A consumer whose handler forwards each message to another queue.
    Forward,
    /// The loop of the README.
    Deliveries,
    Payloads,
}

/// The work of the handler for a small message. A large one always takes 20 ms.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Handler {
    Empty,
    /// Decodes the body as JSON. The publisher encodes it, too.
    Json,
    Millis(u64),
    UpToMillis(u64),
    /// Only the messages of the large tenant take time.
    CrowdMillis(u64),
    /// Each message is retried in 10 minutes.
    Failing,
    /// Each message succeeds at its retry, after this many milliseconds.
    FailingOnce(u64),
}

/// The queue has the bad messages first, then the crowd, then the small ones, then the large ones. The last two are the
/// healthy messages, which have numbers.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Traffic {
    pub(crate) bad: usize,
    /// The number of messages of one large tenant. The measurement does not wait for them.
    pub(crate) crowd: usize,
    pub(crate) small: usize,
    /// The size of a small message.
    pub(crate) bytes: usize,
    pub(crate) large: usize,
    /// The time from the start of the consumer to the healthy messages. With `None`, they wait in the queue.
    pub(crate) healthy_after: Option<Duration>,
    pub(crate) keys: Keys,
    pub(crate) priorities: Priorities,
    /// Only for Kafka.
    pub(crate) partitions: i32,
    /// Only for Kafka.
    pub(crate) is_compressed: bool,

    pub(crate) handler: Handler,
    pub(crate) workers: usize,
    pub(crate) reader: Reader,
    /// The number of parallel loops of the plain client. Only for SQS.
    pub(crate) loops: usize,
    pub(crate) order: Order,
    pub(crate) max_per_key: Option<usize>,
    pub(crate) calls_per_second: Option<u32>,
    /// The time after which the consumer stops, even if messages remain.
    pub(crate) stop_after: Option<Duration>,
}

impl Traffic {
    /// An empty queue, and 16 workers whose handler does nothing.
    pub(crate) const EMPTY: Self = Self {
        bad: 0,
        crowd: 0,
        small: 0,
        bytes: SMALL_BYTES,
        large: 0,
        healthy_after: None,
        keys: Keys::None,
        priorities: Priorities::None,
        partitions: 4,
        is_compressed: false,
        handler: Handler::Empty,
        workers: 16,
        reader: Reader::Consumer,
        loops: 1,
        order: Order::None,
        max_per_key: None,
        calls_per_second: None,
        stop_after: None,
    };

    /// Returns a twentieth of the traffic.
    pub(crate) fn shrunk(self) -> Self {
        let [bad, crowd, small, large] =
            [self.bad, self.crowd, self.small, self.large].map(|n| n.div_ceil(20));
        let [healthy_after, stop_after] = [self.healthy_after, self.stop_after].map(|time| Some(time? / 10));
        Self { bad, crowd, small, large, healthy_after, stop_after, ..self }
    }

    pub(crate) fn healthy(&self) -> usize {
        self.small + self.large
    }

    /// Returns the key and the body of each message that waits for the consumer.
    pub(crate) fn backlog(self) -> impl Iterator<Item = (Option<String>, Vec<u8>)> {
        let bad = repeat_n((None, BAD.into()), self.bad);
        let crowd = repeat_n((Some(CROWD.into()), CROWD.into()), self.crowd);
        bad.chain(crowd).chain(self.healthy_messages().take_while(move |_| self.healthy_after.is_none()))
    }

    pub(crate) fn healthy_messages(self) -> impl Iterator<Item = (Option<String>, Vec<u8>)> {
        (0..self.healthy()).map(move |number| {
            let bytes = if number < self.small { self.bytes } else { LARGE_BYTES };
            (self.keys.of(number), sized_body(number, bytes))
        })
    }

    pub(crate) fn small_message(&self, number: usize) -> Message {
        self.message(self.keys.of(number), sized_body(number, self.bytes))
    }

    fn message(&self, key: Option<String>, body: Vec<u8>) -> Message {
        let priority = self.priorities.of(&body);
        let mut message = match self.handler {
            Handler::Json => Message::json(str::from_utf8(&body).unwrap().trim_matches('"')).unwrap(),
            _ => Message::new(body),
        };
        if let Some(priority) = priority {
            message = message.with_priority(priority);
        }
        let Some(key) = key else { return message };
        match self.order {
            Order::None | Order::ByKey => message.with_header(KEY, key),
            Order::Fifo => message.with_header("MessageGroupId", key),
            Order::KeyedQueue | Order::KeysIgnored => message.with_key(key),
        }
    }

    pub(crate) async fn publish(
        &self,
        broker: &Broker,
        queue: &str,
        messages: impl Iterator<Item = (Option<String>, Vec<u8>)>,
    ) {
        let messages = messages.map(|(key, body)| self.message(key, body));
        broker.publish_all(queue, messages).try_collect::<()>().await.unwrap();
    }
}

impl Keys {
    /// Returns the key of the message with this number.
    fn of(self, number: usize) -> Option<String> {
        let key = match self {
            Self::None => return None,
            Self::Cycle(keys) => number % keys,
            Self::Random(keys) => (scramble(number) >> 40) as usize % keys,
            Self::Bursts(length) => number / length,
        };
        Some(key.to_string())
    }
}

impl Priorities {
    /// Returns the priority of the message with this body.
    fn of(self, body: &[u8]) -> Option<u8> {
        match self {
            Self::None => None,
            Self::Mixed => Some(1 + (number(body) % 5) as u8),
            Self::Urgent { crowd } if body == CROWD.as_bytes() => crowd,
            Self::Urgent { .. } => Some(9),
        }
    }
}

impl Handler {
    /// Returns the time that the handler takes for this body.
    pub(crate) fn time(self, body: &[u8]) -> Duration {
        Duration::from_millis(match self {
            _ if body.len() == LARGE_BYTES => 20,
            Self::Empty | Self::Json | Self::Failing | Self::FailingOnce(_) => 0,
            Self::Millis(millis) => millis,
            Self::CrowdMillis(millis) if body == CROWD.as_bytes() => millis,
            Self::CrowdMillis(_) => 0,
            Self::UpToMillis(millis) => (scramble(number(body)) >> 16) % (millis + 1),
        })
    }
}

/// Returns the body of a small message.
pub(crate) fn body(number: usize) -> Vec<u8> {
    sized_body(number, SMALL_BYTES)
}

/// Returns a JSON string that starts with the number. SQS and BullMQ would store binary data in Base64.
pub(crate) fn sized_body(mut number: usize, bytes: usize) -> Vec<u8> {
    let mut body = vec![b'x'; bytes];
    (body[0], body[bytes - 1]) = (b'"', b'"');
    for digit in body[1..=DIGITS].iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
    body
}

/// Returns the number of a healthy message.
pub(crate) fn number(body: &[u8]) -> usize {
    body[1..=DIGITS].iter().fold(0, |number, digit| number * 10 + usize::from(digit - b'0'))
}

/// Returns bits that look random, and are the same in each run.
pub(crate) fn scramble(number: usize) -> u64 {
    const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
    (number as u64).wrapping_mul(ODD).swap_bytes().wrapping_mul(ODD)
}
