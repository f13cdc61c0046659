//! Reads the description of a queue, and decides if AMQP 1.0 can consume from it.

use fe2o3_amqp::types::primitives::Value;

use super::message::read_value;
use crate::broker::topology::standard::AT_LEAST_ONCE;
use crate::drivers::rabbitmq::rules::Depth;
use crate::drivers::rabbitmq::rules::declaration::{DeadLetterTarget, Declaration, stream_refused};
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Headers};
use crate::source::SourceOptions;

/// A queue, as the broker describes it.
pub(super) struct Description {
    pub(super) name: String,
    /// Zero if the queue is slow.
    pub(super) count: Depth,
    pub(super) consumers: u32,
    pub(super) declaration: Declaration,
    is_exclusive: bool,
}

impl Description {
    pub(super) fn read(name: &str, reply: Value) -> Result<Self> {
        let Value::Map(mut reply) = reply else {
            return Err(Error::new(ErrorKind::Other, "find queue")
                .with_message("unexpected response from the broker: the queue description is not a map"));
        };
        let mut take = |name: &str| reply.swap_remove(&Value::from(name)).unwrap_or(Value::Null);
        let mut arguments = match read_value(take("arguments")) {
            HeaderValue::Table(arguments) => arguments,
            _ => Headers::new(),
        };
        let kind = if let Value::String(kind) = take("type") { kind } else { "quorum".to_owned() };
        arguments.insert("x-queue-type", kind);
        let consumers = if let Value::Uint(count) = take("consumer_count") { count } else { 0 };
        Ok(Self {
            name: name.to_owned(),
            count: Depth {
                messages: if let Value::Ulong(count) = take("message_count") { count } else { 0 },
                has_consumers: consumers > 0,
            },
            consumers,
            declaration: Declaration {
                durable: take("durable") != Value::Bool(false),
                auto_delete: take("auto_delete") == Value::Bool(true),
                arguments,
            },
            is_exclusive: take("exclusive") == Value::Bool(true),
        })
    }

    /// Returns an error if a source cannot work. Dead letters need no delays, so their queue can be a classic one.
    pub(super) fn check_type(&self, options: &SourceOptions) -> Result<()> {
        let name = &self.name;
        let kind = self.declaration.text("x-queue-type").unwrap_or_default();
        let cause = match kind {
            "quorum" => return Ok(()),
            "stream" => return Err(stream_refused("find queue", name)),
            _ if self.is_exclusive => {
                let text = format!(
                    "queue \"{name}\" is exclusive to another connection; use another name, or wait until \
                     that connection closes"
                );
                return Err(Error::new(ErrorKind::AlreadyClaimed, "find queue").with_message(text));
            }
            _ if self.declaration.auto_delete => {
                "an auto-delete queue, which the AMQP 1.0 driver does not support".to_owned()
            }
            "classic" if options.dead_letters_of(name) == *name => return Ok(()),
            _ => format!("a {kind} queue, but only quorum queues can delay retries over AMQP 1.0"),
        };
        let text = format!("queue \"{name}\" is {cause}; use `amqp://` with the `rabbitmq` feature");
        Err(Error::new(ErrorKind::Unsupported, "find queue").with_message(text))
    }

    pub(super) fn dead_letter_target(&self) -> Option<DeadLetterTarget<'_>> {
        self.declaration.dead_letter_target(&self.name)
    }

    pub(super) fn confirms_dead_letters(&self) -> bool {
        AT_LEAST_ONCE.iter().all(|(name, value)| self.declaration.text(name) == Some(value))
    }

    /// Returns the place to which the broker moves the dead letters of a source. `None` if the source publishes copies.
    pub(super) fn moves_dead_letters_to(&self, options: &SourceOptions) -> Option<DeadLetterTarget<'_>> {
        let target = self.dead_letter_target()?;
        let is_expected = target == DeadLetterTarget::Queue(&options.dead_letters_of(&self.name));
        let is_moved = if options.native_dead_letters {
            // A chosen queue can be behind an exchange, but it overrides another queue.
            is_expected
                || options.dead_letter_queue.is_none()
                || matches!(target, DeadLetterTarget::Exchange(_))
        } else {
            is_expected && self.confirms_dead_letters()
        };
        is_moved.then_some(target)
    }
}
