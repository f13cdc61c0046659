//! The options of a source: how it reads its queue, and what becomes of its dead letters.

use crate::broker::Broker;
use crate::codec::queue::{check_name, dead_letter_queue, is_dead_letter_queue};
use crate::error::{Error, ErrorKind, Result};

/// The options of a source, for [`Broker::source_with`](crate::Broker::source_with).
///
/// A broker refuses options that it does not have. The memory broker ignores them instead, unless it
/// [imitates another broker](crate::memory::MemoryBroker::like).
///
/// ```
/// use windlass::source::{Body, SourceOptions};
///
/// let options = SourceOptions::default().with_group("billing").with_body(Body::Field("payload".into()));
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(default, deny_unknown_fields))]
#[cfg_attr(
    feature = "schemars",
    derive(schemars::JsonSchema),
    schemars(description = "The options of a source.")
)]
#[non_exhaustive]
pub struct SourceOptions {
    /// The queue for dead letters, which must exist. Default: `<queue>.dlq`. On SQS, the target of the redrive policy
    /// replaces a missing default. On Kafka and NATS, each group has its own default. BullMQ has only the default. On
    /// RabbitMQ, the default is the dead-letter exchange that the program's topology gives the queue, if there is one.
    pub dead_letter_queue: Option<String>,
    /// True if dead letters follow the broker's own rule: the dead-letter exchange of a RabbitMQ queue, even if no
    /// topology declares it. Then `dead_letter_queue` is the queue behind it. The broker can delete messages that the
    /// rule does not route, as the module of each driver explains. Default: false.
    pub native_dead_letters: bool,
    /// True if the source deletes the messages that it would dead-letter, and only logs their cause. It then needs no
    /// dead-letter queue, and creates none. Default: false.
    pub discard_dead_letters: bool,
    /// The consumer group on Redis and Kafka, or the durable consumer on NATS. Each group receives each message. Default:
    /// `windlass`, or on Kafka the group in the URL.
    pub group: Option<String>,
    /// The place of the body in a stored message.
    pub body: Body,
    /// The start of the consumer tag on RabbitMQ, of at most 237 bytes. A number follows, because a source replaces its
    /// consumer when the prefetch changes. Default: the name of the handler and of the host, such as `ship@worker-1`.
    pub consumer_tag: Option<String>,
    /// The risks of a RabbitMQ queue that the source does not log. Other brokers ignore them. Default: none.
    pub accepted_risks: Vec<Risk>,
    #[cfg_attr(feature = "serde", serde(skip))]
    pub(crate) dead_letter_broker: Option<OtherBroker>,
}

/// A broker that is equal only to its own clones.
#[derive(Debug, Clone)]
pub(crate) struct OtherBroker(Broker);

impl PartialEq for OtherBroker {
    fn eq(&self, other: &Self) -> bool {
        self.0.is_clone_of(&other.0)
    }
}

impl Eq for OtherBroker {}

/// The place of the body in a stored message.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(rename_all = "snake_case"))]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub enum Body {
    /// The place where windlass publishes it.
    #[default]
    Standard,
    /// This field of a Redis entry.
    Field(String),
    /// All fields of a Redis entry, as a JSON object of strings. A value that is not UTF-8 is an array of numbers.
    AllFields,
    /// The message inside the envelope that Amazon SNS sends to SQS.
    Sns,
    /// The field `detail` of an event that Amazon EventBridge sends to SQS.
    EventBridge,
}

impl SourceOptions {
    /// Sets [`dead_letter_queue`](Self::dead_letter_queue).
    #[must_use]
    pub fn with_dead_letter_queue(mut self, queue: impl Into<String>) -> Self {
        self.dead_letter_queue = Some(queue.into());
        self
    }

    /// Sends dead letters to another broker, for a source that may only read. Only Kafka has this option.
    ///
    /// Their queue there is [`dead_letter_queue`](Self::dead_letter_queue), or else `<queue>.dlq`. Close that broker
    /// after the source.
    ///
    /// ```no_run
    /// # async fn open() -> windlass::Result<()> {
    /// use windlass::source::SourceOptions;
    ///
    /// let own = windlass::open("postgres://localhost/shop").await?;
    /// own.create_queue("orders").await?;
    ///
    /// let kafka = windlass::open("kafka://localhost?group=billing").await?;
    /// let source = kafka.source_with("orders", &SourceOptions::default().with_dead_letter_broker(&own)).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_dead_letter_broker(mut self, broker: &Broker) -> Self {
        self.dead_letter_broker = Some(OtherBroker(broker.clone()));
        self
    }

    /// Returns the broker of [`with_dead_letter_broker`](Self::with_dead_letter_broker).
    pub fn dead_letter_broker(&self) -> Option<&Broker> {
        self.dead_letter_broker.as_ref().map(|other| &other.0)
    }

    /// Sets [`native_dead_letters`](Self::native_dead_letters).
    #[must_use]
    pub fn with_native_dead_letters(mut self, native: bool) -> Self {
        self.native_dead_letters = native;
        self
    }

    /// Sets [`discard_dead_letters`](Self::discard_dead_letters), for a service that keeps nothing when it gives up.
    ///
    /// **A discarded message is lost.** That applies to every cause of a dead letter, such as a payload that cannot be
    /// decoded, or an outage that outlasts the retry policy. Each one is logged at `ERROR`. In the events, counts and
    /// metrics of a consumer, it is still a [`Nack::DeadLetter`](super::Nack::DeadLetter). See
    /// [Discarding dead letters](crate::guide::reference::existing_queues#discarding-dead-letters).
    ///
    /// A source refuses this option together with any other one for dead letters, and for a dead-letter queue.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> windlass::Result<()> {
    /// # let broker = windlass::open("memory:").await?;
    /// # broker.create_queue("webhooks").await?;
    /// use windlass::source::SourceOptions;
    ///
    /// let options = SourceOptions::default().with_discard_dead_letters(true);
    /// let source = broker.source_with("webhooks", &options).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_discard_dead_letters(mut self, discard: bool) -> Self {
        self.discard_dead_letters = discard;
        self
    }

    /// Sets [`group`](Self::group).
    #[must_use]
    pub fn with_group(mut self, group: impl Into<String>) -> Self {
        self.group = Some(group.into());
        self
    }

    /// Sets [`body`](Self::body).
    #[must_use]
    pub fn with_body(mut self, body: Body) -> Self {
        self.body = body;
        self
    }

    /// Sets [`consumer_tag`](Self::consumer_tag).
    #[must_use]
    pub fn with_consumer_tag(mut self, tag: impl Into<String>) -> Self {
        self.consumer_tag = Some(tag.into());
        self
    }

    /// Adds one of the [`accepted_risks`](Self::accepted_risks), which turns off its warning for this source. The queue
    /// and the source behave as before.
    ///
    /// ```
    /// use windlass::source::{Risk, SourceOptions};
    ///
    /// let options = SourceOptions::default().with_accepted_risk(Risk::MessageTtl);
    /// ```
    #[must_use]
    pub fn with_accepted_risk(mut self, risk: Risk) -> Self {
        self.accepted_risks.push(risk);
        self
    }

    /// Returns `Unsupported` for the first option that differs from `supported`. For authors of a
    /// [`Backend`](crate::broker::backend::Backend): start with the default, and copy the options that the broker has.
    ///
    /// An [`Engine`](crate::engine::Engine) carries out `discard_dead_letters` by itself, so a backend with such sources
    /// only has to open them without a dead-letter queue.
    ///
    /// # Errors
    ///
    /// `Unsupported`, with the name of the option.
    pub fn refuse_beyond(&self, supported: &Self) -> Result<()> {
        let Self {
            dead_letter_queue,
            dead_letter_broker,
            native_dead_letters,
            discard_dead_letters,
            group,
            body,
            consumer_tag,
            accepted_risks: _,
        } = supported;
        let options = [
            ("dead_letter_queue", self.dead_letter_queue == *dead_letter_queue),
            ("dead_letter_broker", self.dead_letter_broker == *dead_letter_broker),
            ("native_dead_letters", self.native_dead_letters == *native_dead_letters),
            ("discard_dead_letters", self.discard_dead_letters == *discard_dead_letters),
            ("group", self.group == *group),
            ("body", self.body == *body),
            ("consumer_tag", self.consumer_tag == *consumer_tag),
        ];
        let Some((name, _)) = options.into_iter().find(|(_, is_supported)| !is_supported) else {
            return Ok(());
        };
        Err(Error::new(ErrorKind::Unsupported, "open")
            .with_message(format!("the source option `{name}` cannot be used here; remove the option")))
    }

    /// Returns the chosen dead-letter queue, or else `<queue>.dlq`. The result is `queue` for a dead-letter queue.
    pub fn dead_letters_of(&self, queue: &str) -> String {
        self.dead_letter_queue.clone().unwrap_or_else(|| dead_letter_queue(queue))
    }

    /// Returns an error for options that work on no broker.
    pub(crate) fn check(&self, queue: &str) -> Result<()> {
        for (option, name) in [
            ("dead_letter_queue", &self.dead_letter_queue),
            ("group", &self.group),
            ("consumer_tag", &self.consumer_tag),
        ] {
            let checked = name.iter().try_for_each(|name| check_name("open", name));
            checked.map_err(|error| error.with_context("option", option))?;
        }
        if self.discard_dead_letters {
            self.check_discarding(queue)?;
        }
        // A queue must be its own dead-letter queue exactly if its name marks it as one. A queue of another broker may
        // have the same name.
        let is_elsewhere = self.dead_letter_broker.is_some() && !is_dead_letter_queue(queue);
        if is_elsewhere || (self.dead_letters_of(queue) == queue) == is_dead_letter_queue(queue) {
            return Ok(());
        }
        let text = match is_dead_letter_queue(queue) {
            true => {
                "a dead-letter queue cannot have a dead-letter queue of its own; remove the option \
                 `dead_letter_queue`"
            }
            false => {
                "the queue cannot be its own dead-letter queue; set `dead_letter_queue` to another queue"
            }
        };
        Err(Error::new(ErrorKind::Invalid, "open").with_message(text).with_context("queue", queue))
    }

    /// Returns an error if anything else asks to keep dead letters.
    fn check_discarding(&self, queue: &str) -> Result<()> {
        let keeping = [
            ("dead_letter_broker", self.dead_letter_broker.is_some()),
            ("native_dead_letters", self.native_dead_letters),
            ("dead_letter_queue", self.dead_letter_queue.is_some()),
        ];
        let text = match keeping.into_iter().find(|(_, is_set)| *is_set) {
            Some((option, _)) => format!(
                "`discard_dead_letters` deletes dead letters, but `{option}` keeps them; remove one of the two \
                 options"
            ),
            None if is_dead_letter_queue(queue) => String::from(
                "a dead-letter queue keeps a message until it is acked, so its source cannot discard; remove the \
                 option `discard_dead_letters`",
            ),
            None => return Ok(()),
        };
        Err(Error::new(ErrorKind::Invalid, "open").with_message(text).with_context("queue", queue))
    }
}

/// A risk of a RabbitMQ queue that another program or an earlier release has declared.
///
/// A [`Broker`](crate::Broker) warns once of each kind, unless the source
/// [accepts it](SourceOptions::with_accepted_risk). See [Risks](crate::guide::reference::existing_queues#risks).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(rename_all = "snake_case"))]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub enum Risk {
    /// A restart of the broker deletes the queue and its messages.
    NotDurable,
    /// The queue drops its oldest messages at `x-max-length` or `x-max-length-bytes`.
    MaxLength,
    /// The queue drops the messages that have waited for `x-message-ttl`.
    MessageTtl,
    /// The queue drops a message at an `x-delivery-limit` below 1,000, which lost connections alone can reach.
    LowDeliveryLimit,
    /// A quorum queue without an `x-delivery-limit` drops a message after 20 redeliveries, from RabbitMQ 4.0 on.
    DefaultDeliveryLimit,
    /// The queue's `x-delayed-retry-type` delays each requeue, so a source prefetches only one message per worker.
    DelayedRequeues,
    /// The user may not declare the marker that shows a crash on a classic queue, so some redelivered messages are
    /// delayed or reordered after each start.
    NoCrashMarker,
}
