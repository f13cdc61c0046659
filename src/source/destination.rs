//! The place to which the dead letters of a source go, and the line of the log that names it.

/// The place to which a dead letter has gone, for the log.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Destination {
    /// The source cannot tell.
    Unknown,
    /// A queue of the same broker.
    Queue(String),
    /// A dead-letter exchange. AMQP does not show which queues are bound to it.
    Exchange(String),
    /// A queue of another broker.
    OtherBroker {
        /// The OpenTelemetry name of that broker.
        system: &'static str,
        /// The name of the queue.
        queue: String,
    },
    /// The message was deleted, as the options of the source ask.
    Discarded,
}

impl Destination {
    pub(crate) fn queue(&self) -> Option<&str> {
        match self {
            Self::Queue(queue) | Self::OtherBroker { queue, .. } => Some(queue),
            Self::Unknown | Self::Exchange(_) | Self::Discarded => None,
        }
    }

    pub(crate) fn exchange(&self) -> Option<&str> {
        if let Self::Exchange(exchange) = self { Some(exchange) } else { None }
    }

    pub(crate) fn other_broker(&self) -> Option<&'static str> {
        if let Self::OtherBroker { system, .. } = self { Some(system) } else { None }
    }

    /// Returns the text of the line that the log has for a dead letter.
    pub(crate) fn log_text(&self) -> &'static str {
        if *self == Self::Discarded { "a message was discarded" } else { "a message was dead-lettered" }
    }
}

/// Logs a dead letter with the same text and fields under any target, so that one search finds them all.
///
/// Its level is `ERROR`, because the default filters of `env_logger` and `EnvFilter` hide all others.
macro_rules! log_dead_letter {
    (target: $target:expr, $queue:expr, $destination:expr, $id:expr, $attempt:expr, $cause:expr) => {{
        use $crate::error::Escaped;

        let destination: &$crate::source::Destination = $destination;
        tracing::error!(
            target: $target,
            queue = $queue,
            dead_letter_queue = destination.queue(),
            dead_letter_exchange = destination.exchange(),
            dead_letter_broker = destination.other_broker(),
            id = $id,
            attempt = $attempt,
            cause = %Escaped($cause),
            "{}",
            Escaped(destination.log_text())
        )
    }};
}
pub(crate) use log_dead_letter;
