//! Refuses the requests that the backend of the imitated broker would refuse.

use super::store::Store;
use crate::broker::backend::View;
use crate::codec::queue::{origin_of, taken};
use crate::drivers::shared::facts::BrokerKind;
use crate::drivers::shared::facts::nats::{self, DEFAULT_GROUP};
use crate::error::{Error, ErrorKind, Result};

/// Returns the error of the imitated broker, unless that supports the operation.
pub(super) fn ability(has_it: bool, refusal: impl FnOnce() -> Error) -> Result<()> {
    if has_it { Ok(()) } else { Err(refusal()) }
}

/// Returns the group of a view, unless that reads a dead-letter queue. Those are the same for all groups.
fn group_of(View { queue, options }: View<'_>) -> Option<&str> {
    (options.dead_letters_of(queue) != queue).then(|| options.group.as_deref().unwrap_or(DEFAULT_GROUP))
}

/// Returns an error unless the queue and the group of a view exist.
pub(super) fn view(
    kind: &BrokerKind,
    store: &mut Store,
    operation: &'static str,
    view: View<'_>,
) -> Result<()> {
    (kind.facts.check_name)(operation, view.queue)?;
    let Some(group) = group_of(view) else { return store.queue(view.queue).map(drop) };
    (kind.check_group)(operation, group)?;
    if store.queue(view.queue)?.is_from_create_queue && kind.has_fixed_groups && group != DEFAULT_GROUP {
        let text = format!(
            "queue {:?} was created by `create_queue`, so on NATS it does not support the consumer group \
             {group:?}; remove the `group` option",
            view.queue
        );
        return Err(Error::new(ErrorKind::NotFound, operation).with_message(text));
    }
    Ok(())
}

/// Returns an error if this connection cannot consume a queue.
pub(super) fn source(store: &mut Store, name: &str, connection: u64) -> Result<()> {
    let queue = store.queue(name)?;
    if queue.exclusive && !queue.is_reserved_for(connection) {
        return Err(taken("open", name));
    }
    if queue.spec().is_some_and(|spec| spec.kind() == Some("stream")) {
        let text = format!(
            "queue {name:?} is a stream, which does not support retries or dead-lettering; use a quorum \
             queue"
        );
        return Err(Error::new(ErrorKind::Unsupported, "open").with_message(text));
    }
    Ok(())
}

/// Notes the group of a new source. Refuses a second one, which would share the messages instead of getting them all.
pub(super) fn join_group(store: &mut Store, view: View<'_>) -> Result<()> {
    let Some(group) = group_of(view) else { return Ok(()) };
    let first = store.queue(view.queue)?.group.get_or_insert_with(|| group.to_owned());
    if first == group {
        return Ok(());
    }
    let text = format!(
        "consumer group {first:?} already reads queue {:?}, and the memory broker does not support a second \
         group ({group:?}); test each group on its own `MemoryBroker`",
        view.queue
    );
    Err(Error::new(ErrorKind::Unsupported, "open").with_message(text))
}

/// Returns an error if a program cannot publish to a queue with this name.
pub(super) fn destination(kind: &BrokerKind, queue: &str) -> Result<()> {
    (kind.facts.check_name)("publish", queue)?;
    let Some(origin) = origin_of(queue).filter(|_| !kind.facts.has_dead_letter_queues) else { return Ok(()) };
    let text = format!(
        "cannot publish to {queue:?}, which refers to the failed jobs of {origin:?}; publish to {origin:?} \
         instead"
    );
    Err(Error::new(ErrorKind::Unsupported, "publish").with_message(text))
}

/// Returns an error unless a stream of NATS can take a subject. The stream of another program may take any.
pub(super) fn subject(store: &mut Store, stream: &str, subject: &str) -> Result<()> {
    let own = nats::subject(&nats::stream(stream));
    if store.queue(stream).is_ok_and(|queue| !queue.is_from_create_queue || subject == own) {
        return Ok(());
    }
    let text = format!(
        "stream {stream:?} does not exist or does not capture the subject {subject:?}; check the stream's \
         name and subjects"
    );
    Err(Error::new(ErrorKind::NotFound, "publish").with_message(text))
}
