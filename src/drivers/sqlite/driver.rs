//! Fetches and settles the messages of one source.

use std::sync::Arc;
use std::time::Instant;

use uuid::Uuid;

use super::database::{Call, Database};
use super::errors::Outcome;
use super::jobs::Access;
use super::leases::{Change, Source};
use super::message::{Stored, Token};
use super::transaction::Transaction;
use super::{checks, progress, retention};
use crate::clock::{Clock, LONGEST_WAIT, SystemClock};
use crate::drivers::shared::progress::ProgressWriter;
use crate::drivers::shared::retention::Retention;
use crate::drivers::shared::retention::trimmer::Trimmer;
use crate::engine::{Action, Check, Driver, Fetch, Findings, RetryStore, SourceFacts};
use crate::error::Result;
use crate::message::Message;
use crate::source::{Capabilities, Destination, Nack, Settlement};

/// The number of messages for one job, which then holds the write lock for a few milliseconds.
const LARGEST_JOB: usize = 1_000;

pub(super) struct SqliteDriver {
    database: Arc<Database>,
    source: Arc<Source>,
    trimmer: Trimmer,
    progress: ProgressWriter,
}

impl SqliteDriver {
    pub(super) fn new(database: &Arc<Database>, source: Source, limits: Retention) -> Self {
        let source = Arc::new(source);
        let shared = (Arc::clone(database), Arc::clone(&source));
        let trimmer = Trimmer::new(limits, &source.queue, &source.dead_letters, move |trim| {
            let ((database, source), call) = (shared.clone(), Call::of_source("trim", Access::Write));
            async move {
                database
                    .run(call, move |transaction| retention::trim(transaction, &source.dead_letters, trim))
                    .await
            }
        });
        let progress = progress::writer(database, &source.queue);
        Self { database: Arc::clone(database), source, trimmer, progress }
    }
}

impl Driver for SqliteDriver {
    type Token = Token;

    fn queue_name(&self) -> &str {
        &self.source.queue
    }

    fn dead_letter_destination(&self, _: &Message) -> Destination {
        Destination::Queue(self.source.dead_letters.clone())
    }

    fn facts(&self) -> SourceFacts {
        SourceFacts {
            largest_fetch: LARGEST_JOB,
            // The worker polls for all sources.
            poll_interval: LONGEST_WAIT,
            needs_checks: true,
            retry_store: RetryStore::Message,
            keys: self.source.keys.get(),
            ..SourceFacts::new("sqlite", Capabilities::new().with_lease(Some(self.source.lease)))
        }
    }

    async fn fetch(&self, request: Fetch) -> Result<Vec<(Message, Token)>> {
        // Random, so that a late settlement finds no message after a backup was restored.
        let (source, delivery) =
            (Arc::clone(&self.source), (Uuid::new_v4().as_u64_pair().1 >> 2).cast_signed());
        let lease = move |transaction: &mut Transaction<'_>| source.lease(transaction, request, delivery);
        let rows = self.database.run(Call::of_source("receive", Access::Write), lease).await?;
        self.progress.note_fetch(rows.len());
        let convert = |stored: Stored| {
            let token = Token::new(&stored, delivery);
            (stored.into_message(&self.source.queue).with_metadata(token.clone()), token)
        };
        Ok(rows.into_iter().map(convert).collect())
    }

    async fn settle(&self, batch: &[(Token, Action)]) -> Result<Vec<Result<()>>> {
        let mut results = Vec::with_capacity(batch.len());
        for part in batch.chunks(LARGEST_JOB) {
            let changes = Vec::from_iter(
                part.iter().map(|(token, action)| (token.clone(), Change::new(token, action))),
            );
            let source = Arc::clone(&self.source);
            let settled = self.database.run(Call::of_source("settle", Access::Write), move |transaction| {
                let settle = |(token, change): &(Token, Result<Change>)| match change {
                    Ok(change) => source.settle(transaction, token, change),
                    Err(error) => Ok(Err(error.clone())),
                };
                changes.iter().map(settle).collect::<Outcome<Vec<_>>>()
            });
            match settled.await {
                Ok(settled) => results.extend(settled),
                Err(error) if results.is_empty() => return Err(error),
                Err(error) => {
                    results.resize(batch.len(), Err(error));
                    break;
                }
            }
        }
        if batch.iter().any(|(_, action)| matches!(action, Action::DeadLetter(_))) {
            self.trimmer.wake();
        }
        self.progress.note_batch(batch, &results);
        Ok(results)
    }

    fn prolongs_lease(&self, end: Instant) -> bool {
        SystemClock.now() < self.database.jobs.lock_waits().prolong(end, self.source.lease)
    }

    fn note_settlement(&self, token: &Token, _: u32, settlement: &Settlement) {
        if matches!(settlement, Settlement::Nack(Nack::DeadLetter { .. })) {
            token.give_up();
        }
    }

    fn note_mark(&self, token: &Token, marked: &Message) {
        token.set_mark(marked);
    }

    async fn wait(&self) {
        self.source.woken.notified().await;
    }

    async fn check(&self, check: Check) -> Result<Findings> {
        let source = Arc::clone(&self.source);
        // Takes the write lock, so that a source on a read-only file fails when it opens.
        let call = if check.is_first { Call::new } else { Call::of_source }(check.operation, Access::Write);
        let findings =
            self.database.run(call, move |transaction| checks::check(transaction, &source, check)).await?;
        self.trimmer.wake();
        Ok(findings)
    }

    async fn close(&self) -> Result<()> {
        self.progress.close();
        self.trimmer.close().await;
        Ok(())
    }
}
