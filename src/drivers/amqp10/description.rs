//! The properties of a queue that decide how it can be read. AMQP shows its arguments, but not its policies.

use fe2o3_amqp::types::primitives::Value;

use super::message::read_value;
use crate::drivers::rabbitmq_rules::{Count, DELIVERY_LIMIT, delivery_limit_advice};
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Headers};
use crate::source::SourceOptions;

/// Lost connections alone are unlikely to reach a delivery limit from here on.
const SAFE_DELIVERY_LIMIT: i64 = 1_000;

const EXCHANGE: &str = "x-dead-letter-exchange";
const ROUTING_KEY: &str = "x-dead-letter-routing-key";

/// The arguments with which the broker keeps a dead letter until a queue has confirmed it.
const AT_LEAST_ONCE: [(&str, &str); 2] =
    [("x-dead-letter-strategy", "at-least-once"), ("x-overflow", "reject-publish")];

/// Returns the arguments for a new queue. The broker moves its dead letters to `dead_letters`, and loses none.
pub(super) fn arguments_for(dead_letters: Option<&str>) -> impl Iterator<Item = (&str, Value)> {
    let moves = dead_letters.map(|queue| [[(EXCHANGE, ""), (ROUTING_KEY, queue)], AT_LEAST_ONCE]);
    let moves = moves.into_iter().flatten().flatten().map(|(name, value)| (name, value.into()));
    [("x-queue-type", "quorum".into()), ("x-delivery-limit", Value::Long(DELIVERY_LIMIT))]
        .into_iter()
        .chain(moves)
}

/// The place to which the broker moves the dead letters of a queue.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum DeadLetterTarget<'a> {
    Queue(&'a str),
    Exchange(&'a str),
}

/// A queue, as the broker describes it.
pub(super) struct Description {
    pub(super) name: String,
    /// Zero if the queue is slow.
    pub(super) count: Count,
    kind: String,
    is_auto_delete: bool,
    is_exclusive: bool,
    arguments: Headers,
}

impl Description {
    pub(super) fn read(name: &str, reply: Value) -> Result<Self> {
        let Value::Map(mut reply) = reply else {
            return Err(Error::new(ErrorKind::Other, "find queue").with_message("the reply is not a map"));
        };
        let mut take = |name: &str| reply.swap_remove(&Value::from(name)).unwrap_or(Value::Null);
        Ok(Self {
            name: name.to_owned(),
            count: Count {
                messages: if let Value::Ulong(count) = take("message_count") { count } else { 0 },
                has_consumers: matches!(take("consumer_count"), Value::Uint(1..)),
            },
            kind: if let Value::String(kind) = take("type") { kind } else { "quorum".to_owned() },
            is_auto_delete: take("auto_delete") == Value::Bool(true),
            is_exclusive: take("exclusive") == Value::Bool(true),
            arguments: match read_value(take("arguments")) {
                HeaderValue::Table(arguments) => arguments,
                _ => Headers::new(),
            },
        })
    }

    fn text(&self, argument: &str) -> Option<&str> {
        self.arguments.get(argument)?.as_str()
    }

    pub(super) fn is_quorum(&self) -> bool {
        self.kind == "quorum"
    }

    pub(super) fn has_single_consumer(&self) -> bool {
        self.arguments.get("x-single-active-consumer") == Some(&HeaderValue::Bool(true))
    }

    /// Returns true if the broker delays each message that returns to the queue, even if no handler has seen it.
    pub(super) fn delays_requeues(&self) -> bool {
        matches!(self.text("x-delayed-retry-type"), Some("all" | "returned"))
    }

    /// Returns an error if a source cannot work. Dead letters need no delays, so their queue can be a classic one.
    pub(super) fn check_type(&self, options: &SourceOptions) -> Result<()> {
        let Self { name, kind, .. } = self;
        let cause = match kind.as_str() {
            "quorum" => return Ok(()),
            "stream" => return Err(stream_refused(name)),
            _ if self.is_exclusive => {
                let text = format!(
                    "queue \"{name}\" is exclusive to another connection; use another name, or wait until that has closed"
                );
                return Err(Error::new(ErrorKind::AlreadyClaimed, "find queue").with_message(text));
            }
            _ if self.is_auto_delete => "an auto-delete queue".to_owned(),
            "classic" if options.dead_letters_of(name) == *name => return Ok(()),
            _ => format!("a {kind} queue, and only quorum queues can delay messages"),
        };
        let text = format!("queue \"{name}\" is {cause}; use `amqp://` with the feature `rabbitmq`");
        Err(Error::new(ErrorKind::Unsupported, "find queue").with_message(text))
    }

    /// Returns `None` if the broker would drop a dead letter, or return it to this queue.
    pub(super) fn dead_letter_target(&self) -> Option<DeadLetterTarget<'_>> {
        match self.text(EXCHANGE)? {
            "" => self.text(ROUTING_KEY).filter(|queue| *queue != self.name).map(DeadLetterTarget::Queue),
            exchange => Some(DeadLetterTarget::Exchange(exchange)),
        }
    }

    pub(super) fn confirms_dead_letters(&self) -> bool {
        AT_LEAST_ONCE.iter().all(|(name, value)| self.text(name) == Some(value))
    }

    /// Returns true if the broker moves the dead letters of a source. Otherwise, the source publishes copies.
    pub(super) fn moves_dead_letters(&self, options: &SourceOptions) -> bool {
        let wanted = options.dead_letters_of(&self.name);
        self.dead_letter_target().is_some_and(|target| {
            options.native_dead_letters
                || target == DeadLetterTarget::Queue(&wanted) && self.confirms_dead_letters()
        })
    }

    /// Returns a warning if lost connections can make the broker drop messages.
    pub(super) fn delivery_limit_warning(&self, virtual_host: &str) -> Option<String> {
        if !self.is_quorum() || self.dead_letter_target().is_some() {
            return None;
        }
        match self.arguments.get("x-delivery-limit").and_then(HeaderValue::as_i64) {
            None => Some(delivery_limit_advice(virtual_host, &self.name)),
            // No policy can raise the limit of an argument.
            Some(limit @ 0..SAFE_DELIVERY_LIMIT) => Some(format!(
                "the broker may drop messages of this queue after more than {limit} lost connections \
                 (`x-delivery-limit`); add a `dead-letter-exchange` to the policy of the queue"
            )),
            Some(_) => None,
        }
    }
}

pub(super) fn stream_refused(queue: &str) -> Error {
    let text =
        format!("queue \"{queue}\" is a stream, which cannot remove or retry a message; use a quorum queue");
    Error::new(ErrorKind::Unsupported, "find queue").with_message(text)
}
