//! Runs the periodic check of a source: reads its consumers and streams again, and applies the rules of [`checks`].
//!
//! Besides returning warnings, a check updates the [`Receiver`]'s `hazards` and `max_age`, which fetching and settling
//! read.

use std::num::NonZeroU8;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{OptionFuture, try_join_all};
use parking_lot::Mutex;

use super::{Hazards, Receiver, stream_max_age};
use crate::clock::{Clock, SystemClock, after};
use crate::codec::queue::missing;
use crate::drivers::nats::api::{Api, Consumer, Stream};
use crate::drivers::nats::checks::{self, Role};
use crate::drivers::nats::connection::Session;
use crate::drivers::nats::domains;
use crate::drivers::nats::names::{self, redrive_queue};
use crate::drivers::nats::options::LOCAL_API;
use crate::drivers::nats::queues::{is_private, set_lease};
use crate::engine::{Check, Findings};
use crate::error::{Chain, ErrorKind, Result};

/// The time between two checks while the source has messages. A shorter `ack_wait` applies to them at once.
const BUSY_INTERVAL: Duration = Duration::from_secs(2);

/// The time for which such checks read only the consumers.
const STREAM_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The time without a new delivery after which a consumer at its `max_ack_pending` counts as blocked.
const BLOCKED_AFTER: Duration = Duration::from_secs(5);

/// The streams of a source. A missing one is `None`.
struct Streams {
    main: Option<Stream>,
    dead_letters: Option<Stream>,
    redriven: Option<Stream>,
}

/// The state that one check of a source leaves for the next.
pub(super) struct Checker {
    /// The consumer when the source opened.
    first: Arc<Consumer>,
    /// The streams as they were last read, and the time at which to read them again.
    streams: Mutex<Option<(Arc<Streams>, Instant)>>,
    /// The delivered stream sequence at which the consumer was found at its `max_ack_pending`, and since when.
    full: Mutex<Option<(u64, Instant)>>,
    /// The last `ack_wait` that the source has tried to give its redrive queue, in nanoseconds. Each value is tried once.
    tried_lease: Mutex<i64>,
}

impl Checker {
    pub(super) fn new(receiver: &Receiver) -> Self {
        let first = receiver.main.durable.known();
        Self { first, streams: Mutex::default(), full: Mutex::default(), tried_lease: Mutex::default() }
    }

    pub(super) async fn check(
        &self,
        session: &Arc<Session>,
        receiver: &Receiver,
        check: Check,
    ) -> Result<Findings> {
        let (api, mut findings) = (Api { session, operation: check.operation }, Findings::default());
        findings.busy_interval = Some(BUSY_INTERVAL);
        match Box::pin(self.read(session, receiver, check)).await {
            // Deliveries need neither the API of a cluster nor the permission for it.
            Err(error) if !check.is_first && error.kind() == ErrorKind::Refused => {
                findings.warn(
                    "settings",
                    format!(
                        "failed to check the stream and consumer settings (messages are still being consumed, and \
                         the check will be retried): {}",
                        Chain(&error)
                    ),
                );
            }
            read => read?,
        }
        if let Some(fault) = receiver.main.durable.fault().or_else(|| receiver.hazards.lock().acks.clone()) {
            return Err(fault);
        }
        let (consumer, streams) = (receiver.main.durable.known(), self.streams.lock().clone());
        self.check_consumer(&consumer, session.options.endpoint.lease, &mut findings);
        if let Some((streams, _)) = streams {
            check_streams(api, receiver, &streams, &mut findings);
        }
        Box::pin(self.check_redrive_consumer(session, receiver, &mut findings)).await;
        Ok(findings)
    }

    /// Reads the consumers and, if it is time, the streams. Returns an error if the queue is gone.
    async fn read(&self, session: &Arc<Session>, receiver: &Receiver, check: Check) -> Result<()> {
        let api = Api { session, operation: check.operation };
        if check.is_first {
            try_join_all(receiver.pullers().map(|puller| puller.check_permission(session))).await?;
        } else {
            let found =
                try_join_all(receiver.pullers().map(|puller| puller.durable.read(session, api.operation)));
            // The first result is that of the main consumer. Only its absence fails the check.
            if matches!(found.await?[..], [None, ..])
                && let Some(cause) = receiver.explain(session, &receiver.main).await
            {
                return Err(cause);
            }
        }
        let now = SystemClock.now();
        if self.streams.lock().as_ref().is_some_and(|(_, next)| now < *next) {
            return Ok(());
        }
        // Probing for name collisions takes time. Without a sign of other domains, it waits for the first messages.
        let checks_domains =
            !check.is_first || !session.server.domain.is_empty() || session.options.api_prefix != LOCAL_API;
        let collisions = receiver.pullers().filter(|_| checks_domains).map(|puller| &puller.durable);
        let collisions = try_join_all(
            collisions.map(|durable| domains::check_existing(api, &durable.stream, &durable.name)),
        );
        let (streams, collisions) = tokio::join!(read_streams(api, receiver), collisions);
        let (streams, names) = (streams?, &receiver.names);
        if let Some(main) = &streams.main {
            *receiver.max_age.lock() = stream_max_age(main);
        }
        let dead_letters =
            streams.dead_letters.as_ref().zip(streams.main.as_ref()).and_then(|(stream, main)| {
                checks::target(&names.dead_letters, stream, main, session.server.max_payload).err()
            });
        // After a hazard or a skipped probe, the next check reads the streams again, without the usual interval.
        let is_final = checks_domains && collisions.is_ok() && dead_letters.is_none();
        *receiver.hazards.lock() = Hazards { acks: collisions.err(), dead_letters };
        *self.streams.lock() =
            Some((Arc::new(streams), if is_final { after(now, STREAM_CHECK_INTERVAL) } else { now }));
        Ok(())
    }

    /// Adds the consumer's warnings, and reports it as blocked once it has been full for [`BLOCKED_AFTER`].
    fn check_consumer(&self, consumer: &Consumer, lease: Option<Duration>, findings: &mut Findings) {
        checks::add_consumer_warnings(consumer, &self.first, lease, findings);
        let (position, now) = (consumer.delivered.stream_seq, SystemClock.now());
        let mut full = self.full.lock();
        let since = full.filter(|(known, _)| *known == position).map_or(now, |(_, since)| since);
        *full = checks::is_full(consumer).then_some((position, since));
        findings.is_provisional |= full.is_some();
        if full.is_some() && after(since, BLOCKED_AFTER) <= now {
            checks::report_ack_limit(consumer, findings);
        }
    }

    /// Also raises the lease of the redrive queue. A source has one lease, which is the shortest of its consumers.
    async fn check_redrive_consumer(
        &self,
        session: &Arc<Session>,
        receiver: &Receiver,
        findings: &mut Findings,
    ) {
        let Some(durable) = receiver.redriven.as_ref().map(|puller| &puller.durable) else { return };
        if let Some(fault) = durable.fault() {
            let cause = fault.message().map_or_else(|| fault.to_string(), str::to_owned);
            return findings
                .warn("redrive consumer", format!("windlass cannot consume redriven messages: {cause}"));
        }
        let wanted = receiver.main.durable.known().config.ack_wait;
        let (is_short, mut reason) = (|| durable.known().config.ack_wait < wanted, String::new());
        if is_short() && std::mem::replace(&mut *self.tried_lease.lock(), wanted) != wanted {
            match set_lease(Api { session, operation: "raise lease" }, &durable.stream, wanted).await {
                Ok(()) => durable.refresh(session, "raise lease").await,
                Err(error) => reason = format!("; windlass tried to do so, but failed: {}", Chain(&error)),
            }
        }
        if is_short() {
            let (stream, name) = (&durable.stream, &durable.name);
            let (short, full) =
                (durable.known().config.lease(), receiver.main.durable.known().config.lease());
            let text = format!(
                "the lease is only {short:?} instead of {full:?}, because the consumer for redriven messages has \
                 a shorter `ack_wait`; set `ack_wait` to {full:?} on consumer \"{name}\" of stream \
                 \"{stream}\"{reason}"
            );
            findings.warn("redrive lease", text);
        }
    }
}

async fn read_streams(api: Api<'_>, receiver: &Receiver) -> Result<Streams> {
    let dead_letters = names::stream(&receiver.names.dead_letters);
    let dead_letters = receiver.names.needs_dead_letter_queue().then(|| api.stream(&dead_letters));
    let redriven = receiver.redriven.as_ref().map(|puller| api.stream(&puller.durable.stream));
    let (main, dead_letters, redriven) = tokio::join!(
        api.stream(&receiver.main.durable.stream),
        OptionFuture::from(dead_letters),
        OptionFuture::from(redriven)
    );
    Ok(Streams {
        main: main?,
        dead_letters: dead_letters.unwrap_or(Ok(None))?,
        redriven: redriven.unwrap_or(Ok(None))?,
    })
}

/// Only warns, because a source that stops would leave even more messages to the limits of its stream.
fn check_streams(api: Api<'_>, receiver: &Receiver, streams: &Streams, findings: &mut Findings) {
    let (names, consumer) = (&receiver.names, receiver.main.durable.known());
    let Some(main) = streams.main.as_ref().filter(|_| !names.is_dead_letter_queue()) else { return };
    let is_own = is_private(main, &names.group);
    checks::add_stream_warnings(main, &consumer, is_own, SystemClock.wall(), findings);
    if is_own && api.session.options.replicas != Some(NonZeroU8::MIN) {
        checks::add_replica_warning(main, findings);
    }
    let mut targets = Vec::new();
    if names.needs_dead_letter_queue() {
        targets.push((Role::DeadLetters, names.dead_letters.clone(), &streams.dead_letters));
    }
    if receiver.redriven.is_some() {
        targets.push((Role::Redrives, redrive_queue(&names.queue, &names.group), &streams.redriven));
    }
    // The first dead letter of an exclusive queue creates its dead-letter queue.
    targets.retain(|(.., stream)| stream.is_some() || names.exclusive.is_none());
    for (role, queue, stream) in targets {
        let found = stream.as_ref().ok_or_else(|| missing(api.operation, &queue));
        let checked = found.and_then(|stream| {
            checks::add_target_warnings(role, stream, main, findings);
            checks::target(&queue, stream, main, api.session.server.max_payload)
        });
        if let Err(error) = checked {
            findings.is_provisional = true;
            findings.warn(
                role.subject(),
                format!("{}: {}", role.consequence(), error.message().unwrap_or_default()),
            );
        }
    }
}
