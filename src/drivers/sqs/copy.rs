//! Restores the form in which a message was sent, and decides what a copy leaves out if SQS has no room. Does no I/O.
//!
//! SQS allows 10 attributes and 1 MiB, which the producer may have used up. Then a copy gives up the additions of
//! windlass, and never a part that the producer has set.

use super::message::{self, Attributes, EARLIER_DELIVERIES, GROUP, MAX_ATTRIBUTES, TYPES};
use super::names::Name;
use super::{Properties, envelope};
use crate::broker::Copying;
use crate::error::Result;
use crate::message::{Headers, Message};
use crate::source::{Body, DeadLetter};

/// A message, and those of its headers that are sent as attributes.
pub(super) type Form = (Message, Attributes);

pub(super) fn caveats(command: Copying, queue: &str) -> Vec<&'static str> {
    const NEW_ID: &str = "redriven, moved or imported messages get a new deduplication id, so that SQS does \
                          not drop them as duplicates; no action is needed";
    const HIDDEN: &str = "some dead letters may be hidden, because SQS may show only the first 10 of each \
                          message group; redrive or purge the visible ones to reach the rest";
    match command {
        _ if !Name::new(queue).is_fifo() => Vec::new(),
        Copying::Export => vec![HIDDEN],
        Copying::Redrive => vec![NEW_ID, HIDDEN],
        Copying::Import | Copying::Move => vec![NEW_ID],
    }
}

/// Returns true if the producer has left no attribute for the record of a dead letter.
pub(super) fn is_full(message: &Message) -> bool {
    message.metadata::<Properties>().is_some_and(|sent| sent.types.len() >= MAX_ATTRIBUTES)
}

/// Returns the body as it was sent, and the message without the headers from its envelope.
pub(super) fn restore(message: &Message) -> (String, Message) {
    let restored = message.metadata::<Properties>().and_then(|sent| {
        let text = sent.body.as_ref()?;
        if message::read_body(text.clone()) == message.body() {
            return Some((text.clone(), message.clone()));
        }
        let (text, content) = rewrap(text, message)?;
        let mut headers = message.headers().clone();
        for (name, value) in content.headers.iter() {
            if headers.get(name) == Some(value) && !sent.types.contains_key(name) && !is_own(name) {
                headers.remove(name);
            }
        }
        Some((text, message.clone().with_headers(headers)))
    });
    restored.unwrap_or_else(|| (message::body(message), message.clone()))
}

/// Returns the envelope with the current body, which an operator can have edited, and its content as it was received.
fn rewrap(text: &str, message: &Message) -> Option<(String, envelope::Content)> {
    let opened = [(Body::EventBridge, "detail-type"), (Body::Sns, "TopicArn")];
    opened.into_iter().find_map(|(option, header)| {
        let content = envelope::open(text, &option)?;
        if content.body.as_bytes() == message.body() {
            return Some((text.to_owned(), content));
        }
        // Only the option that has opened the envelope adds this header.
        message.headers().get(header)?;
        Some((envelope::refill(text, &option, str::from_utf8(message.body()).ok()?)?, content))
    })
}

/// Returns true for a header that only windlass may set.
pub(super) fn is_own(name: &str) -> bool {
    name.starts_with("windlass-")
}

/// Returns the forms of a copy, from the most complete to the shortest.
///
/// `needs_origin` is true for a dead letter whose queue does not show where it belongs.
pub(super) fn forms(message: &Message, needs_origin: bool) -> Result<Vec<Form>> {
    let sent = message.metadata::<Properties>();
    let mut native = Attributes::new();
    for (name, data_type) in sent.iter().flat_map(|sent| &sent.types) {
        if let Some(value) = message.headers().get(name) {
            native.extend(message::attribute(data_type, value)?.map(|attribute| (name.clone(), attribute)));
        }
    }
    let without = |message: &Message, names: &[&str]| {
        let mut headers = message.headers().clone();
        names.iter().filter(|name| !native.contains_key(**name)).for_each(|name| drop(headers.remove(name)));
        message.clone().with_headers(headers)
    };
    let mut bare =
        without(&without(message, &DeadLetter::HEADERS), &[EARLIER_DELIVERIES, Message::COUNTED_FOR]);
    if sent.is_some_and(|sent| sent.group.is_some()) {
        bare = without(&bare, &[GROUP]);
    }
    let mut messages = Vec::new();
    if native.len() < MAX_ATTRIBUTES || needs_origin {
        let brief = without(message, &[DeadLetter::DETAIL]);
        let has_id_of_sqs = sent.is_some_and(|sent| sent.message_id.as_deref() == Some(message.id()));
        messages.extend([message.clone(), brief.clone()]);
        let brief = if has_id_of_sqs { brief.with_id("") } else { brief };
        messages.extend(has_id_of_sqs.then(|| brief.clone()));
        // A cause without its kind is better than none.
        messages.extend(brief.headers().get(DeadLetter::KIND).map(|_| without(&brief, &[DeadLetter::KIND])));
    }
    // Without its mark, a refused dead letter would return to the handler.
    if DeadLetter::pending(message).is_none() {
        messages.extend([bare.clone(), bare.with_id("")]);
    }
    messages.into_iter().map(|message| make_room(message, native.clone())).collect()
}

/// Moves attributes into the properties, with their types, if the properties have content and no room.
fn make_room(message: Message, mut native: Attributes) -> Result<Form> {
    let is_full = native.len() >= MAX_ATTRIBUTES;
    if native.len() <= MAX_ATTRIBUTES && (!is_full || message::properties(&message, &native)?.is_none()) {
        return Ok((message, native));
    }
    let mut names: Vec<_> = native.keys().cloned().collect();
    names.sort();
    let moved = names.iter().skip(MAX_ATTRIBUTES - 1).filter_map(|name| native.remove_entry(name));
    let types: Headers = moved.map(|(name, attribute)| (name, attribute.data_type)).collect();
    Ok((message.with_header(TYPES, types), native))
}

#[test]
fn a_dead_letter_loses_its_detail_and_then_its_kind_before_its_cause() {
    let names = [DeadLetter::DETAIL, DeadLetter::KIND, "windlass-cause"];
    let letter = names.into_iter().fold(Message::new("{}"), |letter, name| letter.with_header(name, "a"));
    let kept = |(form, _): Form| names.map(|name| form.headers().get(name).is_some());
    let kept = Vec::from_iter(forms(&letter, false).unwrap().into_iter().map(kept));
    assert_eq!(kept[..4], [[true; 3], [false, true, true], [false, false, true], [false; 3]]);
}
