//! Recognizes input that lists messages in the format of another command. Does no I/O.
//!
//! Such a line is valid JSON, but as a body it would be a poison message. Field names are only a hint, so the input is refused
//! and not converted, and the error also says how to publish it as it is.

use std::collections::BTreeMap;

use serde_json::value::RawValue;

/// The output of a command.
struct Dump {
    origin: &'static str,
    /// The fields that each of its objects has.
    fields: &'static [&'static str],
    /// The `jq` filter that turns one object into lines with `windlass_message`.
    filter: &'static str,
}

const DUMPS: [Dump; 4] = [
    Dump {
        origin: "RabbitMQ's management API or `rabbitmqadmin`",
        fields: &["payload", "payload_bytes", "payload_encoding"],
        filter: "(.payload_encoding == \"base64\") as $binary | \
                 if (.payload | if $binary then rtrimstr(\"=\") | rtrimstr(\"=\") | length * 0.75 \
                 else utf8bytelength end) < .payload_bytes \
                 then error(\"a payload is cut off; dump it without truncate\") else . end | \
                 {windlass_message: 1, (if $binary then \"body_base64\" else \"body\" end): .payload, \
                 route: (if .exchange == \"\" then null else {exchange, key: .routing_key} end)} + \
                 (.properties | objects // {} | {id: .message_id, content_type, content_encoding, \
                 correlation_id, amqp: {type, app_id, reply_to, priority, timestamp}, \
                 headers: (.headers | objects // {})})",
    },
    Dump {
        origin: "`kcat -J`",
        fields: &["topic", "partition", "offset", "broker", "payload"],
        filter: "(.headers // []) as $all | {windlass_message: 1, body: .payload, headers: \
                 ([range(0; $all | length; 2) | {($all[.]): $all[. + 1]}] + \
                 [{\"windlass-key\": (.key | values)}] | add // {})}",
    },
    Dump {
        origin: "`aws sqs receive-message`",
        fields: &["MessageId", "ReceiptHandle", "Body"],
        filter: "{windlass_message: 1, body: .Body, headers: (.MessageAttributes // {} | \
                 map_values(.StringValue // {\"$bytes\": .BinaryValue}))}",
    },
    Dump {
        origin: "`windlass --json`",
        fields: &["id", "content_type", "content_encoding", "headers", "body", "body_base64"],
        filter: "{windlass_message: 1, id, content_type, content_encoding, correlation_id, headers, body, \
                 body_base64}",
    },
];

type Fields<'a> = BTreeMap<&'a str, &'a RawValue>;

/// Returns the cause and the fix if a line is a dumped message, or a list of them.
pub(super) fn explain(line: &[u8]) -> Option<String> {
    let (message, each) = match serde_json::from_slice::<Fields<'_>>(line) {
        // The reply of SQS wraps its list.
        Ok(fields) => match fields.get("Messages") {
            Some(list) => (first_element(list.get().as_bytes())?, ".Messages[] | "),
            None => (fields, ""),
        },
        Err(_) => (first_element(line)?, ".[] | "),
    };
    let Dump { origin, filter, .. } =
        DUMPS.iter().find(|dump| dump.fields.iter().all(|field| message.contains_key(field)))?;
    Some(advice(&format!("the input has the format of {origin}"), &format!("{each}{filter}")))
}

/// Returns the cause and the fix for an input that is a single array.
pub(super) fn explain_array() -> String {
    advice("the input is one JSON array, but each message needs its own line", ".[]")
}

fn advice(cause: &str, filter: &str) -> String {
    format!(
        "{cause}; convert it with `jq -c '{filter}'` into a new file, and publish that; if each line really is a \
         body, use `jq -cR '{{windlass_message: 1, content_type: \"application/json\", body: .}}'`"
    )
}

fn first_element(array: &[u8]) -> Option<Fields<'_>> {
    let elements: Vec<&RawValue> = serde_json::from_slice(array).ok()?;
    serde_json::from_str(elements.first()?.get()).ok()
}
