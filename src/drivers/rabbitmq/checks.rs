//! Finds out the type and the arguments of an existing queue.
//!
//! AMQP 0-9-1 has no command for this, but the broker's errors name them. Each command here has an invalid argument, so
//! it can create neither a queue nor a consumer.

use std::collections::BTreeMap;

use lapin::Channel;
use lapin::options::{BasicConsumeOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable, ShortString};

use super::client::{Client, standard_arguments};
use super::message::{read_table, table, text};
use super::profile::{Declaration, Kind, Profile};
use crate::error::{Chain, Error, ErrorKind, Result};

/// A value that is no number, no age and no offset. The broker's parser for ages needs a digit at the start.
const INVALID: &str = "0 (windlass inspects the queue)";

/// An argument that the broker checks for a new queue, but compares only for a stream.
const GUARD: &str = "x-max-age";

/// More than the number of arguments that the broker compares.
const MAX_DIFFERENCES: usize = 32;

/// The longest name in bytes that is not ASCII and leaves room for a difference. An error with more than 255 bytes and
/// such characters ends the connection.
const LONGEST_UNICODE: usize = 32;

/// Returns the facts about a queue. Fails if it is missing, or a stream.
pub(super) async fn inspect(client: &Client, operation: &'static str, queue: &str) -> Result<Profile> {
    client.look_up(operation, queue).await?;
    let inspector = Inspector { client, operation, queue };
    Box::pin(inspector.profile()).await.map_err(|error| error.with_context("queue", queue))
}

struct Inspector<'a> {
    client: &'a Client,
    operation: &'static str,
    queue: &'a str,
}

impl Inspector<'_> {
    async fn profile(&self) -> Result<Profile> {
        let mut profile =
            Profile { kind: Kind::Unknown, counts_requeues: true, declaration: self.declaration().await? };
        match profile.text("x-queue-type") {
            Some("classic") => profile.kind = Kind::Classic,
            Some("quorum") => profile.kind = Kind::Quorum,
            _ if self.checks_consumer_arguments().await? => {}
            _ => return Ok(profile),
        }
        if !profile.is_unlimited() {
            let refusal = self.consume_with("x-consumer-timeout").await?;
            // Only the quorum queues of RabbitMQ 4.3 and later know this argument.
            profile.counts_requeues =
                !(refusal.contains("arg 'x-consumer-timeout'") && refusal.contains("expected integer"));
            if refusal.contains("of queue type rabbit_classic") {
                profile.kind = Kind::Classic;
            } else if refusal.contains("of queue type rabbit_quorum") || !profile.counts_requeues {
                profile.kind = Kind::Quorum;
            }
        }
        profile.counts_requeues &= profile.kind != Kind::Classic;
        Ok(profile)
    }

    /// Declares the queue again and again, and adopts each difference that the broker reports.
    async fn declaration(&self) -> Result<Option<Declaration>> {
        if !self.queue.is_ascii() && self.queue.len() > LONGEST_UNICODE {
            return Ok(None);
        }
        let mut guess = Guess::new();
        for _ in 0..MAX_DIFFERENCES {
            let (options, arguments) = (guess.options, FieldTable::from(guess.arguments.clone()));
            let declare =
                async |channel: &Channel| channel.queue_declare(self.queue.into(), options, arguments).await;
            let Some(refusal) = refusal_of(self.client.on_channel(self.operation, declare).await)? else {
                let arguments = read_table(&guess.arguments.into());
                return Ok(Some(Declaration { auto_delete: options.auto_delete, arguments }));
            };
            if refusal.contains(&format!("inequivalent arg '{GUARD}'")) {
                return Err(self.stream());
            }
            if guess.correct(&refusal).is_none() {
                break;
            }
        }
        Ok(None)
    }

    /// Returns true if the broker refuses invalid arguments of a consumer as RabbitMQ does. Fails for a stream, which
    /// has no priorities, and complains about the offset instead.
    async fn checks_consumer_arguments(&self) -> Result<bool> {
        let refusal = self.consume_with("x-priority").await?;
        if refusal.contains("invalid arg 'x-stream-offset'") {
            return Err(self.stream());
        }
        Ok(refusal.contains("invalid arg 'x-priority'"))
    }

    fn stream(&self) -> Error {
        let text =
            "the queue is a stream, which cannot retry or dead-letter; use a quorum queue or a classic queue";
        Error::new(ErrorKind::Unsupported, self.operation).with_message(text)
    }

    /// Returns the refusal of a consumer for which this argument and the offset are invalid.
    async fn consume_with(&self, argument: &str) -> Result<String> {
        let arguments = table([(argument, text(INVALID)), ("x-stream-offset", text(INVALID))]);
        let consume = async |channel: &Channel| {
            channel
                .basic_consume(self.queue.into(), "".into(), BasicConsumeOptions::default(), arguments)
                .await
        };
        Ok(refusal_of(self.client.on_channel(self.operation, consume).await)?.unwrap_or_default())
    }
}

/// Returns the text with which the broker has refused a command.
fn refusal_of<T>(result: Result<T>) -> Result<Option<String>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::Refused | ErrorKind::AlreadyClaimed) => {
            Ok(Some(Chain(&error).to_string()))
        }
        result => result.map(|_| None),
    }
}

/// A declaration that may equal that of the queue.
struct Guess {
    options: QueueDeclareOptions,
    arguments: BTreeMap<ShortString, AMQPValue>,
}

impl Guess {
    fn new() -> Self {
        let arguments = standard_arguments().into_iter().chain([(GUARD, text(INVALID))]);
        Self {
            options: QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() },
            arguments: arguments.map(|(name, value)| (name.into(), value)).collect(),
        }
    }

    /// Adopts the difference in a refusal. Returns `None` if there is none, or if the broker has cut the text.
    fn correct(&mut self, refusal: &str) -> Option<()> {
        let (name, rest) = refusal.split_once("inequivalent arg '")?.1.split_once('\'')?;
        match (name, rest.rsplit_once(" but current is ").map(|(_, current)| current)) {
            ("durable", _) => self.options.durable = false,
            ("auto_delete", _) => self.options.auto_delete = true,
            ("x-queue-type", Some("none")) => drop(self.arguments.insert(name.into(), text("classic"))),
            (_, Some("none")) => drop(self.arguments.remove(name)?),
            (_, current) => drop(self.arguments.insert(ShortString::try_new(name).ok()?, parse(current?)?)),
        }
        Some(())
    }
}

/// Reads `the value '5' of type 'long'`, or only `'5'`.
fn parse(current: &str) -> Option<AMQPValue> {
    let quoted = current.trim_start_matches("the value ").strip_prefix('\'')?.strip_suffix('\'')?;
    Some(match quoted.rsplit_once("' of type '").unwrap_or((quoted, "")) {
        (value, "longstr") => text(value),
        (value, "bool") => AMQPValue::Boolean(value == "true"),
        (value, _) => value.parse().map_or_else(|_| text(value), AMQPValue::LongLongInt),
    })
}
