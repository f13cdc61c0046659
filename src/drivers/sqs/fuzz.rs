//! Fuzzes the bodies of SQS with their envelopes from SNS, and the URL.

use aws_sdk_sqs::types::Message as SqsMessage;

use super::message::{body, received};
use super::options::{address, region};
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::drivers::shared::fuzzing::{Parser, join, numbered};
use crate::error::Result;
use crate::message::Message;
use crate::source::Body;

pub(crate) const MESSAGE: Parser = Parser { check, samples, extremes };

/// Leaves out the steps that read the profiles of the user.
pub(crate) fn options(mut endpoint: Endpoint) -> Result<()> {
    region(&endpoint.url)?;
    address(&mut endpoint)?;
    endpoint.url.refuse_unknown("docs/reference/sqs.md")
}

/// Any published body is read back. Any text becomes a message, also if it should be an envelope.
fn check(input: &[u8]) -> Option<()> {
    let receive =
        |text: &str, option| received(&mut SqsMessage::builder().body(text).build(), "orders", &option);
    assert_eq!(receive(&body(&Message::new(input.to_vec())), Body::Standard).body(), input);
    let text = str::from_utf8(input).ok()?;
    receive(text, Body::Sns);
    receive(text, Body::EventBridge);
    Some(())
}

fn envelope(attributes: &str) -> Vec<u8> {
    let start =
        r#"{"Type":"Notification","TopicArn":"a","Subject":"b","Message":"lamp","MessageAttributes":{"#;
    join!(start, attributes, "}}")
}

fn samples() -> Vec<Vec<u8>> {
    let attributes = r#""a":{"Type":"String","Value":"1"},"b":{"Type":"Binary","Value":"AP8="}"#;
    vec![envelope(attributes), "data:;base64,AP8=".into()]
}

fn extremes() -> Vec<Vec<u8>> {
    vec![
        envelope(&r#""a":{"#.repeat(50_000)),
        envelope(&(numbered(20_000, |name| format!(r#""{name}":0,"#)) + r#""a":0"#)),
    ]
}
