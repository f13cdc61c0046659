//! Finds out if a source can work, and if its dead letters would arrive. The engine runs this check when the source
//! opens, after errors, and once a minute. The driver reads the queue's arguments from the last result.
//!
//! A dead letter is either *moved* by the broker, through the queue's `x-dead-letter-exchange`, or *copied*: the source
//! publishes it, and then acks the original. `Description::moves_dead_letters_to` decides which. A move needs no
//! permission, but the broker does not confirm it, so its destination must exist beforehand. The broker moves letters
//! with the option `native_dead_letters`, and also without it if the queue has the arguments of `create_queue`.
//!
//! During a memory or disk *alarm*, RabbitMQ answers no management request. Consumers must run to end the alarm, so a
//! check then succeeds without learning anything.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

use super::connection::{LOG, Server};
use super::management::{Access, Description, Management};
use super::names;
use crate::broker::backend::View;
use crate::clock::{Clock, SystemClock, after};
use crate::codec::queue::{missing, missing_exchange};
use crate::drivers::rabbitmq::rules::declaration::{
    DeadLetterTarget, Declaration, QueueAddress, missing_target_warning,
};
use crate::drivers::rabbitmq::rules::risks::hazards;
use crate::engine::{Check, Findings};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::source::SourceOptions;

/// The time for which a forbidden test is not repeated, because the broker logs each refusal.
const REFUSAL_TIME: Duration = Duration::from_secs(15 * 60);

/// The result of the last check that the broker has answered.
#[derive(Default)]
pub(super) struct Checks {
    seen: Mutex<Option<Seen>>,
    has_warned_of_expiry: AtomicBool,
}

struct Seen {
    queue: Description,
    dead_letters: DeadLetterCheck,
}

#[derive(Clone)]
struct DeadLetterCheck {
    /// The warning, or the reason for which dead letters cannot arrive.
    found: Result<Option<String>>,
    /// The time before which the check is not repeated.
    valid_until: Instant,
}

impl Checks {
    fn lock(&self) -> MutexGuard<'_, Option<Seen>> {
        self.seen.lock()
    }

    /// Returns a property of the queue, or `None` if the broker has had an alarm at each check.
    pub(super) fn read<T>(&self, property: impl FnOnce(&Declaration) -> T) -> Option<T> {
        self.lock().as_ref().map(|seen| property(&seen.queue.declaration))
    }

    /// Returns the `x-message-ttl` of the queue. No client can read that of a policy.
    pub(super) fn queue_ttl(&self) -> Option<Duration> {
        let millis = self.read(|found| found.number("x-message-ttl"))??;
        u64::try_from(millis).ok().map(Duration::from_millis)
    }

    /// Warns once if the broker may delete a retry at an unknown time, so that no consumer can dead-letter it first.
    pub(super) fn warn_if_retry_expires(&self, queue: &str, retry: &Message) {
        if retry.deleted_at().is_none()
            && self.queue_ttl().is_some()
            && self.read(|found| found.dead_letter_target(queue).is_none()) == Some(true)
            && !self.has_warned_of_expiry.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                target: LOG, queue, id = retry.id(),
                "the broker may drop a message whose TTL ends before its retry is due, because the message has no \
                 `timestamp` that shows when it was enqueued; give the queue a dead-letter exchange"
            );
        }
    }

    /// Repeats the last warnings if the broker cannot be asked.
    pub(super) async fn check(&self, request: Check, server: &Server, view: View<'_>) -> Result<Findings> {
        let mut node = Management::new(server, request.operation);
        match node.connect().await {
            Ok(()) => self.inspect(&mut node, server, view, request.is_first).await?,
            Err(error) if request.is_first => return Err(error),
            // This new connection can fail while the source's open one works, as after a changed password or at a
            // connection limit. So the error must not stop the source. If the broker is really down, its fetches report
            // that.
            Err(error) => {
                let error = Chain(&error);
                tracing::debug!(target: LOG, queue = view.queue, error = %Escaped(&error), "cannot check the queue");
            }
        }
        let mut findings = Findings::default();
        if let Some(seen) = &*self.lock()
            && let Some(text) = seen.dead_letters.found.clone()?
        {
            findings.warn("dead letters", text);
        }
        Ok(findings)
    }

    /// Describes the queue, tests the destination of its dead letters, and stores both. Stores nothing during an alarm.
    async fn inspect(
        &self,
        node: &mut Management<'_>,
        server: &Server,
        view: View<'_>,
        is_first: bool,
    ) -> Result<()> {
        let Some(queue) = node.try_describe(view.queue).await? else { return Ok(()) };
        queue.check_type(view.options)?;
        // Tests the permission to read by attaching a consumer. Later, the link of the source shows that, and a second
        // consumer could disturb it.
        if is_first && let Access::Forbidden(error) = node.try_reading(view.queue).await? {
            return Err(error);
        }
        let last = self.lock().as_ref().map(|seen| seen.dead_letters.clone());
        let dead_letters = match last.filter(|last| SystemClock.now() < last.valid_until) {
            Some(last) => last,
            None => {
                // `NotFound` and `Invalid` are verdicts on the options, and are stored. Any other error means that the
                // test itself has failed, and leaves the last result in place.
                let found = match inspect_dead_letters(node, &queue, view.options).await {
                    Err(error) if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Invalid) => {
                        return Err(error);
                    }
                    found => found,
                };
                let valid_for =
                    if found.is_ok() && node.was_forbidden() { REFUSAL_TIME } else { Duration::ZERO };
                DeadLetterCheck { found, valid_until: after(SystemClock.now(), valid_for) }
            }
        };
        // Logs the arguments with which the broker can drop messages, at the first check and whenever they have changed.
        if self.read(|known| *known == queue.declaration) != Some(true) {
            let address = QueueAddress {
                virtual_host: &server.options.virtual_host,
                queue: &queue.name,
                version: None,
            };
            server.risks.report(
                &queue.name,
                hazards(&queue.declaration, address),
                &view.options.accepted_risks,
            );
        }
        *self.lock() = Some(Seen { queue, dead_letters });
        Ok(())
    }
}

/// Returns an error if the options cannot work, and a warning if dead letters may be held up or dropped.
///
/// `is_chosen` means that the program has named the dead-letter queue, which windlass then never creates.
///
/// | `native_dead_letters` | `is_moved` | `is_chosen` | what is tested |
/// |---|---|---|---|
/// | yes | yes | any | the target of the queue's dead-letter exchange |
/// | yes | no | no | nothing: the queue has no such exchange, which is an error |
/// | yes | no | yes | the chosen queue, which gets copies, so the option has no effect |
/// | no | any | any | the dead-letter queue, and for copies also the permission to publish |
async fn inspect_dead_letters(
    node: &mut Management<'_>,
    queue: &Description,
    options: &SourceOptions,
) -> Result<Option<String>> {
    let (name, is_chosen) = (options.dead_letters_of(&queue.name), options.dead_letter_queue.is_some());
    let is_moved = queue.moves_dead_letters_to(options).is_some();
    if options.native_dead_letters && (is_moved || !is_chosen) {
        return inspect_native(node, queue, options).await;
    }
    // A source that reads a dead-letter queue, or that discards its dead letters, needs no other queue for them.
    if name == queue.name || options.discard_dead_letters {
        return Ok(None);
    }
    Ok(match node.try_writing(names::queue(&name)).await? {
        Access::Missing if is_chosen => return Err(missing(node.operation, &name)),
        Access::Missing if is_moved => Some(missing_target_warning(&name)),
        Access::Missing => Some(format!(
            "dead-letter queue \"{name}\" does not exist yet; windlass will create it when needed, but that \
             requires the configure permission; to be safe, create the queue now with `create_queue`"
        )),
        Access::Forbidden(_) if !is_moved => Some(format!(
            "dead letters will stay in their original queue, because the user lacks the permission to \
             publish to queue \"{name}\"; grant `write` on `amq.default`"
        )),
        _ if options.native_dead_letters => Some(format!(
            "ignoring `native_dead_letters`, because the queue has no usable `x-dead-letter-exchange` argument; \
             windlass publishes dead letters to queue \"{name}\" itself, so you can remove that option"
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
        let text = "`native_dead_letters` is set, but the queue has no usable `x-dead-letter-exchange` \
            argument; remove that option, or name the dead-letter queue with `dead_letter_queue`";
        return Err(Error::new(ErrorKind::Invalid, node.operation)
            .with_message(text)
            .with_context("queue", &queue.name));
    };
    check_target(node, target, options)
        .await
        .map_err(|error| error.with_context("option", "native_dead_letters"))?;
    let warning = "the broker may drop dead letters that it cannot deliver to a queue; add \
        \"dead-letter-strategy\": \"at-least-once\" and \"overflow\": \"reject-publish\" to the queue's \
        policy";
    Ok((!queue.confirms_dead_letters()).then(|| warning.to_owned()))
}

/// Returns `NotFound` if the place to which the broker moves dead letters is missing, or the chosen queue behind it.
pub(super) async fn check_target(
    node: &mut Management<'_>,
    target: DeadLetterTarget<'_>,
    options: &SourceOptions,
) -> Result<()> {
    let queue = match target {
        DeadLetterTarget::Queue(name) => Some(name),
        DeadLetterTarget::Exchange(name) => {
            if matches!(node.try_writing(names::exchange(name)).await?, Access::Missing) {
                return Err(missing_exchange(node.operation, name));
            }
            options.dead_letter_queue.as_deref()
        }
    };
    match queue {
        Some(name) if !node.exists(name).await? => Err(missing(node.operation, name)),
        _ => Ok(()),
    }
}
