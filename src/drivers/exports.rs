//! Keeps the parts of a message that only its own broker has, each in one header of an exported line.
//!
//! A new field would make released programs refuse the line.

use crate::message::{HeaderValue, Headers, Message};

const PREFIX: &str = "windlass-native-";

/// The conversions of one driver.
struct Native {
    name: &'static str,
    /// Returns `None` if the line needs nothing more.
    export: fn(&Message) -> Option<HeaderValue>,
    /// Returns `None` if the value is malformed.
    import: fn(Message, &HeaderValue) -> Option<Message>,
}

const DRIVERS: &[Native] = &[
    Native { name: "numbers", export: export_numbers, import: import_numbers },
    #[cfg(feature = "amqp10")]
    Native {
        name: "amqp10",
        export: crate::drivers::rabbitmq::amqp10::export,
        import: crate::drivers::rabbitmq::amqp10::import,
    },
    #[cfg(feature = "bullmq")]
    Native {
        name: "bullmq",
        export: crate::drivers::redis::bullmq::export,
        import: crate::drivers::redis::bullmq::import,
    },
    #[cfg(feature = "kafka")]
    Native { name: "kafka", export: crate::drivers::kafka::export, import: crate::drivers::kafka::import },
    #[cfg(feature = "nats")]
    Native { name: "nats", export: crate::drivers::nats::export, import: crate::drivers::nats::import },
    #[cfg(feature = "redis")]
    Native {
        name: "redis",
        export: crate::drivers::redis::streams::export,
        import: crate::drivers::redis::streams::import,
    },
    #[cfg(feature = "sqs")]
    Native { name: "sqs", export: crate::drivers::sqs::export, import: crate::drivers::sqs::import },
];

fn export_numbers(message: &Message) -> Option<HeaderValue> {
    let texts = Vec::from_iter(message.large_numbers().iter().map(|number| number.to_string().into()));
    (!texts.is_empty()).then_some(HeaderValue::List(texts))
}

fn import_numbers(message: Message, exported: &HeaderValue) -> Option<Message> {
    let HeaderValue::List(texts) = exported else { return None };
    let numbers = texts.iter().map(|text| text.as_str()?.parse().ok()).collect::<Option<_>>()?;
    Some(message.with_large_numbers(numbers))
}

/// Returns the headers of a message, with those for its native parts.
pub(crate) fn export(message: &Message) -> Headers {
    let mut headers = message.headers().clone();
    #[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
    for (name, value) in crate::drivers::rabbitmq::rules::withheld_headers(message) {
        // The others are about the place of the message in this queue.
        if Message::WITHHELD.contains(&name) {
            headers.insert(name, value);
        }
    }
    for Native { name, export, .. } in DRIVERS {
        if let Some(value) = export(message) {
            headers.insert(format!("{PREFIX}{name}"), value);
        }
    }
    headers
}

/// Turns the headers from [`export`] into the parts that they stand for. Drops those of drivers that are not compiled.
pub(crate) fn import(mut message: Message) -> Result<Message, String> {
    let (native, own): (Vec<_>, Vec<_>) = message
        .headers()
        .iter()
        .map(|(name, value)| (name.to_owned(), value.clone()))
        .partition(|(name, _)| name.starts_with(PREFIX));
    message = message.with_headers(own.into_iter().collect());
    for (header, value) in native {
        if let Some(driver) = DRIVERS.iter().find(|driver| header.strip_prefix(PREFIX) == Some(driver.name)) {
            message = (driver.import)(message, &value)
                .ok_or_else(|| format!("the header {header:?} is malformed; remove it"))?;
        }
    }
    Ok(message)
}

#[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
#[test]
fn an_export_leaves_out_the_place_of_a_message_in_its_queue() {
    let mut properties = crate::message::amqp::Properties::default();
    properties.for_copies.user_id = Some("shop".into());
    let message = crate::message::amqp::Mark::random().put_on(Message::new("").with_metadata(properties));
    let headers = export(&message.behind_all());
    let [_, user_id, _] = Message::WITHHELD;
    assert!(headers.get(user_id).is_some());
    assert!(headers.get("windlass-copied-by").is_none() && headers.get("windlass-priority").is_none());
}
