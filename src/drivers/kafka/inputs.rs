//! The queues of one source. With a pattern, they follow the topics of the cluster.

use std::collections::BTreeSet;
use std::mem::take;
use std::sync::Arc;
use std::time::Instant;

use futures::future::{join_all, try_join_all};
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::checks::is_missing;
use super::clients::Clients;
use super::input::{Checked, Input};
use super::reading::Reading;
use super::selection::Selection;
use crate::clock::{Clock, SystemClock, after};
use crate::error::{Error, ErrorKind, Result};
use crate::source::SourceOptions;

/// The number of queues that are checked at once. Each check needs some threads.
const CONCURRENT_CHECKS: usize = 8;

pub(super) struct Inputs {
    pub(super) clients: Arc<Clients>,
    /// Wakes the driver when a fetch may find something.
    pub(super) arrived: Arc<Notify>,
    /// The reason why a topic that matches the pattern is not read.
    pub(super) refusal: Mutex<Option<Error>>,
    /// True if any queue was keyed when the source opened. The order then applies to all.
    pub(super) is_keyed: bool,
    selection: Selection,
    options: SourceOptions,
    all: Mutex<Arc<[Arc<Input>]>>,
    refreshed_at: Mutex<Instant>,
}

impl Inputs {
    /// Checks the queues that a name stands for, and waits until their member has joined its group.
    pub(super) async fn open(clients: &Arc<Clients>, name: &str, options: &SourceOptions) -> Result<Self> {
        let mut inputs = Self {
            clients: Arc::clone(clients),
            arrived: Arc::default(),
            refusal: Mutex::default(),
            is_keyed: false,
            selection: Selection::read(name)?,
            options: options.clone(),
            all: Mutex::default(),
            refreshed_at: Mutex::new(SystemClock.now()),
        };
        let opening = clients.members.opening();
        let queues = clients.select(&inputs.selection, options).await?;
        let checks = Vec::from_iter(queues.iter().map(|queue| inputs.check(queue)));
        let mut checked: Vec<_> = stream::iter(checks).buffered(CONCURRENT_CHECKS).collect().await;
        if inputs.has_pattern() {
            // Even without a topic, a pattern needs a group.
            clients.cluster.options.names.group_of(options)?;
            checked = inputs.treat_as_running(checked);
        }
        all_or_errors(checked)?.into_iter().try_for_each(|queue| inputs.start(queue))?;
        drop(opening);
        inputs.is_keyed = inputs.all().iter().any(|input| input.is_keyed);
        try_join_all(inputs.all().iter().map(|input| input.until_joined())).await?;
        Ok(inputs)
    }

    /// Applies the rules of a running pattern at its start, so that a restart changes nothing.
    ///
    /// A topic that cannot be read stops no other. If the group has commits in any topic, the others are new, and have
    /// only new records.
    fn treat_as_running(&self, mut checked: Vec<Result<Checked>>) -> Vec<Result<Checked>> {
        if checked.iter().any(Result::is_ok) {
            let refused = checked.extract_if(.., |queue| queue.as_ref().is_err_and(is_missing));
            *self.refusal.lock() = refused.last().and_then(Result::err);
        }
        let is_per_partition = self.clients.cluster.options.is_latest_per_partition;
        if !is_per_partition && checked.iter().flatten().any(Checked::skips_nothing) {
            return checked.into_iter().map(|queue| queue.map(Checked::skip_nothing)).collect();
        }
        checked
    }

    fn has_pattern(&self) -> bool {
        matches!(self.selection, Selection::Pattern(_))
    }

    async fn check(&self, queue: &str) -> Result<Checked> {
        let checked = Checked::new(&self.clients, queue, &self.options, &self.arrived).await?;
        Ok(if self.has_pattern() { checked.skip_retries() } else { checked })
    }

    fn start(&self, queue: Checked) -> Result<()> {
        let (input, mut all) = (queue.start(&self.clients, &self.arrived)?, self.all.lock());
        *all = all.iter().cloned().chain([Arc::new(input)]).collect();
        Ok(())
    }

    pub(super) fn all(&self) -> Arc<[Arc<Input>]> {
        Arc::clone(&self.all.lock())
    }

    pub(super) fn readings(&self) -> Vec<Arc<Reading>> {
        self.all().iter().flat_map(|input| input.readings()).collect()
    }

    /// Returns an error if no queue works. It would pause the others, so the next look reports a fault of only some.
    pub(super) fn health(&self) -> Result<()> {
        let inputs = self.all();
        let mut errors: Vec<_> = inputs.iter().filter_map(|input| input.health().err()).collect();
        // A topic that is deleted no longer matches.
        errors.retain(|error| !self.has_pattern() || error.kind() != ErrorKind::NotFound);
        let is_total = errors.len() == inputs.len();
        errors.sort_by_key(Error::is_transient);
        errors.into_iter().next().filter(|error| is_total || !error.is_transient()).map_or(Ok(()), Err)
    }

    /// Asks the cluster for new topics and new permissions, if that is due.
    pub(super) async fn refresh(&self) -> Result<()> {
        let due = after(*self.refreshed_at.lock(), self.clients.cluster.options.refresh_interval());
        if SystemClock.now() < due {
            return Ok(());
        }
        if self.has_pattern() {
            self.follow_pattern().await?;
        }
        *self.refreshed_at.lock() = SystemClock.now();
        let inputs = self.all();
        let checks = Vec::from_iter(inputs.iter().map(|input| input.check_retries()));
        stream::iter(checks).buffer_unordered(CONCURRENT_CHECKS).try_collect().await
    }

    async fn follow_pattern(&self) -> Result<()> {
        let mut new = self.clients.select(&self.selection, &self.options).await?;
        let is_gone =
            |input: &Input| input.main.feed.fault().is_some_and(|error| error.kind() == ErrorKind::NotFound);
        let all = self.all();
        *self.all.lock() =
            all.iter().filter(|input| new.remove(&input.queue) || !is_gone(input)).cloned().collect();

        let _opening = self.clients.members.opening();
        let add = |queue: String| async move {
            match self.check(&queue).await {
                Err(error) if is_missing(&error) => Ok(Some(error)),
                checked => self.start(checked?.skip_nothing()).map(|()| None),
            }
        };
        let refusals: Vec<_> =
            stream::iter(new).map(add).buffer_unordered(CONCURRENT_CHECKS).try_collect().await?;
        *self.refusal.lock() = refusals.into_iter().flatten().next();
        Ok(())
    }

    pub(super) async fn close(&self) -> Result<()> {
        // The shared clients end with their last source, also if the program keeps a closed one.
        let inputs = take(&mut *self.all.lock());
        join_all(inputs.iter().map(|input| input.close())).await.into_iter().collect()
    }
}

/// Returns one error for all queues that lack something.
fn all_or_errors(checked: Vec<Result<Checked>>) -> Result<Vec<Checked>> {
    let errors: Vec<_> = checked.iter().filter_map(|result| result.as_ref().err()).collect();
    if errors.len() < 2 || !errors.iter().copied().all(is_missing) {
        return checked.into_iter().collect();
    }
    let texts: BTreeSet<_> = errors.iter().filter_map(|error| error.message()).collect();
    Err(errors[0].clone().with_message(Vec::from_iter(texts).join("; also, ")))
}
