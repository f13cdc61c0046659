//! Finds out, when a source opens, if its dead letters would arrive.

use super::description::{DeadLetterTarget, Description};
use super::management::{Access, Management};
use super::names;
use crate::error::{Error, ErrorKind, Result};
use crate::queue::{missing, missing_exchange};
use crate::source::SourceOptions;

/// Returns an error if the options cannot work, and a warning if dead letters may be held up or dropped.
pub(super) async fn inspect_dead_letters(
    node: &mut Management<'_>,
    queue: &Description,
    options: &SourceOptions,
) -> Result<Option<String>> {
    let (name, is_chosen) = (options.dead_letters_of(&queue.name), options.dead_letter_queue.is_some());
    if options.native_dead_letters && (queue.dead_letter_target().is_some() || !is_chosen) {
        return inspect_native(node, queue, options).await;
    }
    if name == queue.name {
        return Ok(None);
    }
    let is_moved = queue.moves_dead_letters(options);
    Ok(match node.try_writing(names::queue(&name)).await? {
        Access::Missing if is_chosen => return Err(missing("open", &name)),
        Access::Missing if is_moved => Some(format!(
            "the broker holds dead letters until queue \"{name}\" exists; create it with `create_queue`"
        )),
        Access::Missing => Some(format!(
            "queue \"{name}\" does not exist, so the first dead letter creates it, if the user may configure it; to \
             use another queue, set `dead_letter_queue` or `native_dead_letters`"
        )),
        Access::Forbidden(_) if !is_moved => Some(format!(
            "dead letters stay in this queue, because the user may not publish to queue \"{name}\"; grant `write` on \
             `amq.default`"
        )),
        _ if options.native_dead_letters => Some(format!(
            "dead letters are copied to queue \"{name}\", because no argument `x-dead-letter-exchange` leads to \
             another queue; remove `native_dead_letters`"
        )),
        _ => None,
    })
}

async fn inspect_native(
    node: &mut Management<'_>,
    queue: &Description,
    options: &SourceOptions,
) -> Result<Option<String>> {
    let Some(target) = queue.dead_letter_target() else {
        let text = "the broker may drop dead letters, because no argument `x-dead-letter-exchange` leads to another \
                    queue; a policy is not visible over AMQP, so name its queue in `dead_letter_queue`";
        return Err(Error::new(ErrorKind::Invalid, "open")
            .with_message(text)
            .with_context("queue", &queue.name));
    };
    let (address, error) = match target {
        DeadLetterTarget::Queue(name) => (names::queue(name), missing("open", name)),
        DeadLetterTarget::Exchange(name) => (names::exchange(name), missing_exchange("open", name)),
    };
    if matches!(node.try_writing(address).await?, Access::Missing) {
        return Err(error.with_context("option", "native_dead_letters"));
    }
    if let Some(name) = &options.dead_letter_queue
        && !node.exists(name).await?
    {
        return Err(missing("open", name));
    }
    let warning = "the broker may drop a dead letter that no queue accepts; add \"dead-letter-strategy\": \
                   \"at-least-once\" and \"overflow\": \"reject-publish\" to the policy of the queue";
    Ok((!queue.confirms_dead_letters()).then(|| warning.to_owned()))
}
