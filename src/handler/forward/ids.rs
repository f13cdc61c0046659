//! Derives the ids of forwarded messages. Does no I/O.
//!
//! An inbox skips a message whose id it has seen. So two messages may share an id only if they are the same, even if the
//! handler returns others, or another order, in its next call. A message that gets two ids is only a duplicate.

use std::collections::HashMap;

use uuid::Uuid;

use super::pipeline::Outgoing;
use crate::message::Digest;

const NAMESPACE: Uuid = Uuid::from_u128(0x8d1c_3f0e_27b5_4a6b_9c64_51e2_0b7a_f3d9);

/// The delivery for which messages are forwarded.
pub(super) struct Input<'a> {
    pub(super) queue: &'a str,
    /// Tells apart those who each get the message.
    pub(super) reader: Option<&'a str>,
    pub(super) id: &'a str,
}

/// Returns the id of each message.
pub(super) fn derive(input: &Input<'_>, messages: &[Outgoing]) -> Vec<Uuid> {
    let mut ids = Vec::from_iter(messages.iter().map(|outgoing| own_id(input, outgoing)));
    if ids.len() > 1 {
        tell_apart(&mut ids, messages);
    }
    ids
}

/// Returns the id of a message that is unlike all others of its call.
fn own_id(input: &Input<'_>, Outgoing { queue, message, .. }: &Outgoing) -> Uuid {
    let mut digest = Digest::default();
    [input.queue, input.id, queue].into_iter().for_each(|part| digest.add(part));
    if let Some(reader) = input.reader {
        digest.add(reader);
    }
    match message.chosen_id() {
        Some(id) => digest.add([b"id ", id.as_bytes()].concat()),
        None => digest.add([b"content ", &message.content_digest()[..]].concat()),
    }
    digest.finish(&NAMESPACE)
}

/// Changes each id that several messages have: by the content and the delay, and then by a number. Only messages that are
/// equal in all respects depend on their order, and those can take each other's place.
fn tell_apart(ids: &mut [Uuid], messages: &[Outgoing]) {
    let mut uses = HashMap::<Uuid, usize>::new();
    ids.iter().for_each(|id| *uses.entry(*id).or_default() += 1);
    let mut numbers = HashMap::<_, u64>::new();
    for (id, Outgoing { message, delay, .. }) in ids.iter_mut().zip(messages).filter(|(id, _)| uses[*id] > 1)
    {
        let content = message.content_digest();
        let number = numbers.entry((*id, content, *delay)).or_default();
        *number += 1;
        let mut digest = Digest::default();
        digest.add(content);
        digest.add(delay.as_nanos().to_be_bytes());
        digest.add(number.to_be_bytes());
        *id = digest.finish(id);
    }
}
