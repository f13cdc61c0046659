//! Decides which queue has the dead letters of another one.
//!
//! There are three candidates: the `dead_letter_queue` option, the default `<queue>.dlq`, and the target of the queue's
//! redrive policy. The option always wins. A source prefers the default queue if that exists ([`Targets::choose`]), and
//! the tools prefer it while it has messages ([`to_read`]).

use super::errors::is_denial;
use super::names::Name;
use super::queue::{Policy, Queue, create_now};
use crate::codec::queue::dead_letter_queue;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::source::SourceOptions;

/// The places for the dead letters of a source.
#[derive(Clone, Default)]
pub(super) struct Targets {
    /// The queue that is tried first. Empty if dead letters are discarded.
    pub(super) first: String,
    /// The queue for dead letters that `first` does not accept.
    pub(super) second: Option<String>,
    /// True if a refused dead letter must not be copied, because SQS would start to count its receives again.
    pub(super) relies_on_policy: bool,
    /// True if `first` does not exist, or is not accessible.
    pub(super) is_missing: bool,
}

impl Targets {
    /// If it `may_create`, also creates the default dead-letter queue of a queue that has no other.
    pub(super) async fn choose(
        queue: &Queue,
        policy: &Policy,
        options: &SourceOptions,
        may_create: bool,
    ) -> Result<Self> {
        let (name, default) = (&*queue.text, dead_letter_queue(&queue.text));
        let (first, second) = match (&options.dead_letter_queue, policy) {
            _ if options.discard_dead_letters => return Ok(Self::default()),
            _ if options.dead_letters_of(name) == name => {
                return Ok(Self { first: name.into(), ..Self::default() });
            }
            (Some(text), _) => (chosen(queue, text)?, None),
            (None, Policy::Moves { target, .. }) => match exists(queue, &default).await? {
                Some(true) => (default, Some(target.clone())),
                _ => (target.clone(), None),
            },
            (None, _) => (default, None),
        };
        let mut exists = exists(queue, &first).await?;
        // Without a place, dead letters would stay in their queue until SQS deletes them.
        let needs_default = options.dead_letter_queue.is_none() && *policy == Policy::None;
        if may_create && needs_default && exists == Some(false) {
            exists = Some(try_to_create(queue, &first).await?);
        }
        // If the policy cannot be read, one is assumed unless `first` is known to exist.
        let relies_on_policy =
            matches!((policy, exists), (Policy::Moves { .. }, _) | (Policy::Unknown, None | Some(false)));
        Ok(Self { first, second, relies_on_policy, is_missing: exists == Some(false) })
    }
}

/// Returns false if SQS refuses to create the queue. The source can still handle the good messages.
async fn try_to_create(queue: &Queue, target: &str) -> Result<bool> {
    match Box::pin(create_now(&queue.connection, target)).await {
        Ok(()) => Ok(true),
        Err(error) if matches!(error.kind(), ErrorKind::Refused | ErrorKind::Invalid) => {
            tracing::debug!(target: "windlass::sqs", queue = target, error = %Escaped(Chain(&error)), "cannot create");
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Returns `None` if the role may not look the queue up, but can perhaps send to it.
async fn exists(queue: &Queue, target: &str) -> Result<Option<bool>> {
    match queue.connection.find_url(queue.operation, target).await {
        Ok(_) => Ok(Some(true)),
        // Sending to a URL does not need this permission.
        Err(error) if is_denial(&error) => Ok(Name::new(target).url().is_none().then_some(false)),
        // The suffix can make a name too long.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Invalid) => Ok(Some(false)),
        Err(error) => Err(error),
    }
}

/// Checks the option `dead_letter_queue`. Returns it in the form of the queue's name, which the records then get.
fn chosen(queue: &Queue, target: &str) -> Result<String> {
    let text = match queue.sibling(target) {
        Some(target) if Name::new(&target).native() != queue.name().native() => return Ok(target),
        Some(_) => {
            "the queue cannot be its own dead-letter queue, because dead letters would be redelivered to \
             the handler that failed them; set `dead_letter_queue` to another queue"
        }
        None if !queue.name().is_plain() => return Ok(target.to_owned()),
        None => "the dead-letter queue is in another account or region; specify both queues by their ARNs",
    };
    Err(Error::new(ErrorKind::Invalid, queue.operation).with_message(text).with_context("queue", &queue.text))
}

/// Returns the queue that the tools for dead letters read.
pub(super) async fn to_read(queue: &Queue, options: &SourceOptions) -> Result<String> {
    if let Some(target) = &options.dead_letter_queue {
        return chosen(queue, target);
    }
    let default = dead_letter_queue(&queue.text);
    let Policy::Moves { target, .. } = queue.policy().await? else {
        return match refuse_native_name(queue.operation, &queue.text) {
            Err(error) if exists(queue, &default).await? == Some(false) => Err(error),
            _ => Ok(default),
        };
    };
    if Name::new(&default).native() == Name::new(&target).native() || !has_messages(queue, &default).await? {
        return Ok(target);
    }
    tracing::warn!(
        target: "windlass::sqs",
        queue = queue.text,
        "this queue has two dead-letter queues, and windlass is reading only `{default}`, which takes precedence \
         while it has messages; to read the one from the redrive policy instead, set the `dead_letter_queue` \
         option to `{target}`",
        default = Escaped(&default), target = Escaped(&target)
    );
    Ok(default)
}

async fn has_messages(queue: &Queue, other: &str) -> Result<bool> {
    match async { Queue::find(&queue.connection, queue.operation, other).await?.stats().await }.await {
        Ok(stats) => Ok(stats.ready + stats.in_flight.unwrap_or(0) > 0),
        Err(error)
            if is_denial(&error) || matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Invalid) =>
        {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Refuses `orders-dlq` in a call that is meant for `orders`.
pub(super) fn refuse_native_name(operation: &'static str, queue: &str) -> Result<()> {
    let Some(origin) = Name::new(queue).native_origin() else { return Ok(()) };
    let text = format!(
        "`{queue}` is a dead-letter queue (windlass calls it `{}`), but this operation needs the main queue; \
         specify `{origin}` instead",
        dead_letter_queue(&origin)
    );
    Err(Error::new(ErrorKind::Invalid, operation).with_message(text))
}
