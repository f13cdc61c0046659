//! The records, the deliveries and the progress of one assigned partition. Does no I/O, and takes the time as an
//! argument.
//!
//! The fetcher pushes records into a [`Partition`]. The driver takes them as [`Token`]s, and finishes or requeues
//! those. Each step updates the [`Checkpoint`], which the group member commits. An [`Ownership`] ties each token to one
//! assignment of the partition, so that a late ack cannot finish a record after a rebalance or a truncation.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Weak};
use std::time::{Instant, SystemTime};

use uuid::Uuid;

use super::{Feed, stale};
use crate::drivers::kafka::checkpoint::Checkpoint;
use crate::drivers::kafka::message::{Incoming, Stored};
use crate::drivers::kafka::names::{Role, Topic};
use crate::drivers::kafka::signals::BadBatch;
use crate::engine::WaitingRetry;
use crate::error::Result;
use crate::message::Message;

/// The memory of a record besides its content.
const OVERHEAD: usize = 300;

/// The number of fetches whose records are committed as in flight before they start. They follow an assignment, and each
/// record that has seen a crash.
///
/// A record that kills the process does so before the next regular commit. It is among the first that the next owner
/// delivers, so from then on its crashes count. Records that are newer than the assignment cannot have killed an owner.
const COMMITTED_FETCHES: u32 = 20;

/// A number of records and bytes, usually what a fetch may still take.
#[derive(Clone, Copy)]
pub(in crate::drivers::kafka) struct Budget {
    pub(in crate::drivers::kafka) records: usize,
    pub(in crate::drivers::kafka) bytes: usize,
}

impl Budget {
    pub(super) fn minus(self, other: Self) -> Self {
        Self {
            records: self.records.saturating_sub(other.records),
            bytes: self.bytes.saturating_sub(other.bytes),
        }
    }
}

/// A record that a poll has returned.
pub(in crate::drivers::kafka) struct Polled {
    pub(in crate::drivers::kafka) partition: i32,
    pub(in crate::drivers::kafka) offset: i64,
    pub(in crate::drivers::kafka) incoming: Incoming,
}

impl Polled {
    /// Returns the memory that the record needs while it waits.
    pub(in crate::drivers::kafka) fn weight(&self) -> usize {
        if let Incoming::Message(stored) = &self.incoming { weight(stored) } else { OVERHEAD }
    }
}

fn weight(stored: &Stored) -> usize {
    OVERHEAD + stored.size()
}

/// The state of a partition in the client that fetches it.
#[derive(Clone, Copy, PartialEq)]
pub(in crate::drivers::kafka) enum Flow {
    /// The client must start at the position. Records that it has now are from an earlier assignment.
    Stopped,
    Running,
    Paused,
}

/// The batch at which a partition has stopped.
#[derive(Clone)]
pub(in crate::drivers::kafka) struct Corruption {
    pub(in crate::drivers::kafka) batch: BadBatch,
    /// The first offset after the batch, once it is known.
    pub(in crate::drivers::kafka) end: Option<i64>,
    pub(in crate::drivers::kafka) recheck_at: Instant,
}

/// One assigned partition. The feed's `assignment` lock protects it.
///
/// Each record below `position` is finished, in flight, in `ready` or in `delayed`. A record that is in none of them
/// would hold back the committed offset. Dropping this marks its tokens as lost.
pub(in crate::drivers::kafka) struct Partition {
    pub(in crate::drivers::kafka) ownership: Arc<Ownership>,
    pub(in crate::drivers::kafka) checkpoint: Checkpoint,
    /// The last checkpoint that this member has committed. `None` while the outcome of a commit is unknown.
    pub(in crate::drivers::kafka) committed: Option<Checkpoint>,
    /// True if the checkpoint is to be committed even if it has not changed, so that it does not expire.
    pub(in crate::drivers::kafka) needs_renewal: bool,
    /// The offset of the last commit that this member has sent or found.
    pub(in crate::drivers::kafka) last_sent_offset: i64,
    pub(in crate::drivers::kafka) flow: Flow,
    /// While this is set, the partition is not fetched.
    pub(in crate::drivers::kafka) corruption: Option<Corruption>,
    /// True if the partition has had a backlog since its topic last ran out of records.
    pub(super) is_busy: bool,
    /// True if the partition had used up its [share](super::Shares) at the last fetch.
    pub(super) is_throttled: bool,
    position: i64,
    /// The end of the partition at the time of its assignment.
    first_end: i64,
    /// Sorted by offset.
    ready: VecDeque<Entry>,
    /// The records that are not due yet, by due time and offset.
    delayed: BTreeMap<(SystemTime, i64), Entry>,
    ready_bytes: usize,
    delayed_bytes: usize,
    /// The offset from which no record is delivered, because the commit metadata is full. Set by `prepare`.
    barrier: i64,
    /// The fetches that count toward [`COMMITTED_FETCHES`].
    fetches: u32,
}

impl Partition {
    pub(super) fn new(feed: Weak<Feed>, role: Role, id: i32, checkpoint: Checkpoint, end: i64) -> Self {
        Self {
            ownership: Ownership::new(feed, role, id),
            position: checkpoint.offset(),
            last_sent_offset: checkpoint.offset(),
            first_end: end,
            checkpoint,
            committed: None,
            needs_renewal: false,
            flow: Flow::Stopped,
            corruption: None,
            is_busy: false,
            is_throttled: false,
            ready: VecDeque::new(),
            delayed: BTreeMap::new(),
            ready_bytes: 0,
            delayed_bytes: 0,
            barrier: i64::MAX,
            fetches: 0,
        }
    }

    /// Returns the offset of the next record to fetch.
    pub(in crate::drivers::kafka) fn position(&self) -> i64 {
        self.position
    }

    /// Returns true if all records so far are finished, and that is committed.
    pub(super) fn is_idle(&self) -> bool {
        self.checkpoint.offset() >= self.position && self.is_committed()
    }

    pub(super) fn awaits_records(&self) -> bool {
        self.flow == Flow::Running && self.ready.is_empty() && !self.ownership.is_revoked()
    }

    /// Returns true if records wait because the commit has no room for further gaps.
    pub(in crate::drivers::kafka) fn has_too_many_gaps(&self) -> bool {
        self.ready.front().is_some_and(|entry| self.barrier <= entry.offsets.start)
    }

    /// Returns true if no further records are fetched because of those that wait for their delay.
    pub(in crate::drivers::kafka) fn has_too_many_delays(&self) -> bool {
        self.flow == Flow::Paused && self.ready.is_empty() && !self.delayed.is_empty()
    }

    fn has_commits(&self) -> bool {
        self.ownership.role != Role::DeadLetters
    }

    pub(in crate::drivers::kafka) fn is_committed(&self) -> bool {
        !self.has_commits() || self.committed.as_ref() == Some(&self.checkpoint)
    }

    pub(in crate::drivers::kafka) fn needs_commit(&self) -> bool {
        !self.is_committed() || self.needs_renewal && self.has_commits()
    }

    pub(super) fn len(&self) -> usize {
        self.ready.len() + self.delayed.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.ready_bytes + self.delayed_bytes
    }

    /// Returns the size of the records that wait only for a fetch.
    pub(super) fn available_bytes(&self) -> usize {
        if self.may_start() { self.ready_bytes } else { 0 }
    }

    fn may_start(&self) -> bool {
        self.ready.front().is_some_and(|entry| entry.offsets.start < self.barrier)
            && !self.ownership.is_revoked()
    }

    pub(super) fn next_due(&self) -> Option<SystemTime> {
        self.delayed.first_key_value().map(|((due, _), _)| *due)
    }

    /// Adds the next record that the client has returned. Returns false if the log has lost its end, and has new
    /// records there.
    pub(super) fn push(&mut self, Polled { offset, incoming, .. }: Polled, now: SystemTime) -> bool {
        let is_in_order = self.position <= offset;
        if is_in_order {
            self.append(offset, incoming, now);
        } else {
            self.truncate(offset);
        }
        is_in_order
    }

    /// Ends all deliveries, and forgets the progress from `end` on. Fetching starts again at the first unfinished record.
    pub(super) fn truncate(&mut self, end: i64) {
        self.close();
        let Ownership { ref feed, role, partition, .. } = *self.ownership;
        *self = Self::new(Weak::clone(feed), role, partition, self.checkpoint.before(end), i64::MAX);
    }

    /// Ends all deliveries. Fetching starts again at the first unfinished record.
    pub(super) fn restart(&mut self) {
        self.close();
        let Ownership { ref feed, role, partition, .. } = *self.ownership;
        *self = Self::new(Weak::clone(feed), role, partition, self.checkpoint.clone(), self.first_end);
    }

    fn append(&mut self, offset: i64, incoming: Incoming, now: SystemTime) {
        let (Incoming::Message(stored), Some(crashes)) = (incoming, self.checkpoint.crashes(offset)) else {
            return self.skip_to(offset + 1);
        };
        let due = stored.due.filter(|due| now < *due);
        let entry = Entry { stored, offsets: self.position..offset + 1, crashes };
        self.position = offset + 1;
        match due {
            Some(due) => {
                self.delayed_bytes += weight(&entry.stored);
                self.delayed.insert((due, offset), entry);
            }
            None => self.make_ready(entry),
        }
    }

    /// Finishes offsets that have nothing to handle, such as the marker of a transaction.
    pub(in crate::drivers::kafka) fn skip_to(&mut self, position: i64) {
        self.checkpoint.finish(self.position..position);
        self.position = self.position.max(position);
    }

    fn make_ready(&mut self, entry: Entry) {
        self.ready_bytes += weight(&entry.stored);
        let is_earlier = |other: &Entry| other.offsets.start < entry.offsets.start;
        match self.ready.back().is_none_or(is_earlier) {
            true => self.ready.push_back(entry),
            false => self.ready.insert(self.ready.partition_point(is_earlier), entry),
        }
    }

    /// Finds the records that may start now. Returns true if there are some.
    pub(super) fn prepare(&mut self, now: SystemTime) -> bool {
        while let Some(due) = self.delayed.first_entry().filter(|entry| entry.key().0 <= now) {
            let entry = due.remove();
            self.delayed_bytes -= weight(&entry.stored);
            self.make_ready(entry);
        }
        let is_full = self.has_commits() && !self.ready.is_empty() && self.checkpoint.is_full();
        self.barrier = if is_full { self.checkpoint.end() } else { i64::MAX };
        self.may_start()
    }

    /// Puts up to `share` records in flight. Returns true if that must be committed before they start.
    pub(super) fn take(&mut self, share: usize, budget: &mut Budget, tokens: &mut Vec<Token>) -> bool {
        let mut entries = Vec::with_capacity(share.min(self.ready.len()));
        while entries.len() < share.min(budget.records)
            && budget.bytes > 0
            && self.may_start()
            && let Some(entry) = self.ready.pop_front()
        {
            self.ready_bytes -= weight(&entry.stored);
            budget.bytes = budget.bytes.saturating_sub(entry.stored.size());
            entries.push(entry);
        }
        budget.records -= entries.len();
        for run in entries.chunk_by(|a, b| a.offsets.end == b.offsets.start && a.crashes == b.crashes) {
            self.checkpoint.deliver(run[0].offsets.start..run[run.len() - 1].offsets.end, run[0].crashes);
        }
        let must_commit = if entries.iter().any(|entry| entry.crashes > 0) {
            self.fetches = 0;
            true
        } else {
            let has_old = entries.first().is_some_and(|entry| entry.offsets.end <= self.first_end);
            self.fetches = self.fetches.saturating_add(u32::from(has_old));
            has_old && self.fetches <= COMMITTED_FETCHES
        };
        tokens.extend(entries.into_iter().map(|entry| {
            let retry = self.checkpoint.retry(entry.offset());
            Token::new(&self.ownership, entry, retry)
        }));
        must_commit && self.has_commits()
    }

    /// Finishes deliveries. Adjacent offsets finish together, because each change of the checkpoint is slow.
    pub(super) fn finish<'a>(&mut self, tokens: impl IntoIterator<Item = &'a Token>) {
        let mut ranges =
            Vec::from_iter(tokens.into_iter().filter_map(|token| Some(&token.settle()?.offsets)));
        ranges.sort_unstable_by_key(|range| range.start);
        for run in ranges.chunk_by(|a, b| a.end == b.start) {
            self.checkpoint.finish(run[0].start..run[run.len() - 1].end);
        }
    }

    pub(super) fn requeue(&mut self, token: &Token) {
        if let Some(entry) = token.settle() {
            self.checkpoint.requeue(entry.offsets.clone(), entry.crashes);
            self.make_ready(entry.clone());
        }
    }

    /// Ends all deliveries, before the last commit.
    ///
    /// Only the first call renews the commit. Once a source is closed, an operator may create its topic again, and a late
    /// commit would skip the first records of the new one.
    pub(in crate::drivers::kafka) fn close(&mut self) {
        self.needs_renewal |= !self.ownership.is_lost();
        self.ownership.lose();
        self.checkpoint.requeue_all();
    }
}

impl Drop for Partition {
    fn drop(&mut self) {
        self.ownership.lose();
    }
}

/// One assignment of a partition to this member. If the partition returns, it gets a new one.
///
/// A rebalance first calls [`revoke`](Self::revoke), after which no handler starts, and waits for the running ones,
/// which can still settle. After [`lose`](Self::lose), settlements are refused as stale. Neither step is ever undone.
pub(in crate::drivers::kafka) struct Ownership {
    feed: Weak<Feed>,
    role: Role,
    pub(in crate::drivers::kafka) partition: i32,
    is_revoked: AtomicBool,
    is_lost: AtomicBool,
    /// The number of deliveries on which the program is working.
    in_use: AtomicUsize,
    /// The deliveries that count toward the [share](super::Shares) of the partition, and their size.
    prefetched: AtomicUsize,
    prefetched_bytes: AtomicUsize,
}

impl Ownership {
    fn new(feed: Weak<Feed>, role: Role, partition: i32) -> Arc<Self> {
        Arc::new(Self {
            feed,
            role,
            partition,
            is_revoked: false.into(),
            is_lost: false.into(),
            in_use: 0.into(),
            prefetched: 0.into(),
            prefetched_bytes: 0.into(),
        })
    }

    pub(in crate::drivers::kafka) fn revoke(&self) {
        self.is_revoked.store(true, SeqCst);
    }

    fn lose(&self) {
        self.revoke();
        self.is_lost.store(true, SeqCst);
    }

    pub(in crate::drivers::kafka) fn is_revoked(&self) -> bool {
        self.is_revoked.load(SeqCst)
    }

    fn is_lost(&self) -> bool {
        self.is_lost.load(SeqCst)
    }

    pub(super) fn prefetched(&self) -> Budget {
        Budget { records: self.prefetched.load(SeqCst), bytes: self.prefetched_bytes.load(SeqCst) }
    }

    /// Returns true if a prefetched delivery is waiting for a worker.
    pub(super) fn has_waiting(&self) -> bool {
        self.prefetched.load(SeqCst) > self.in_use.load(SeqCst)
    }

    pub(in crate::drivers::kafka) fn is_in_use(&self) -> bool {
        self.in_use.load(SeqCst) > 0 && !self.is_lost()
    }
}

/// An unfinished record.
#[derive(Clone)]
struct Entry {
    stored: Stored,
    /// The offset of the record, after those that compaction and transactions have left empty. They finish with it.
    offsets: Range<i64>,
    /// The number of earlier deliveries that ended with a crash.
    crashes: u8,
}

impl Entry {
    fn offset(&self) -> i64 {
        self.offsets.end - 1
    }
}

/// One delivery of a record.
#[derive(Clone)]
pub(in crate::drivers::kafka) struct Token(Arc<Delivery>);

struct Delivery {
    ownership: Arc<Ownership>,
    entry: Entry,
    /// The retry that an earlier delivery has left.
    retry: Option<WaitingRetry>,
    is_in_use: AtomicBool,
    is_settled: AtomicBool,
    /// The size with which the delivery counts as prefetched, or 0.
    prefetched_bytes: AtomicUsize,
}

impl Token {
    fn new(ownership: &Arc<Ownership>, entry: Entry, retry: Option<WaitingRetry>) -> Self {
        let ownership = Arc::clone(ownership);
        Self(Arc::new(Delivery {
            ownership,
            entry,
            retry,
            is_in_use: false.into(),
            is_settled: false.into(),
            prefetched_bytes: 0.into(),
        }))
    }

    /// Returns the record at the first call. The engine can repeat an action, or requeue after an unknown outcome.
    fn settle(&self) -> Option<&Entry> {
        (!self.0.is_settled.swap(true, SeqCst)).then_some(&self.0.entry)
    }

    pub(in crate::drivers::kafka) fn message(&self, topic: &Topic) -> Message {
        self.0.entry.stored.message(topic).with_unsettled_deliveries(self.0.entry.crashes.into())
    }

    pub(super) fn offset(&self) -> i64 {
        self.0.entry.offset()
    }

    pub(in crate::drivers::kafka) fn retry(&self) -> Option<WaitingRetry> {
        self.0.retry
    }

    /// Counts a new delivery toward the share of its partition.
    pub(in crate::drivers::kafka) fn enter_prefetch(&self, message: &Message) {
        let bytes = message.size().max(1);
        self.0.prefetched_bytes.store(bytes, SeqCst);
        self.0.ownership.prefetched.fetch_add(1, SeqCst);
        self.0.ownership.prefetched_bytes.fetch_add(bytes, SeqCst);
    }

    pub(in crate::drivers::kafka) fn leave_prefetch(&self) {
        self.0.leave_prefetch();
    }

    /// Returns the feed of a delivery that is not lost.
    pub(in crate::drivers::kafka) fn feed(&self) -> Result<Arc<Feed>> {
        self.0.ownership.feed.upgrade().filter(|_| !self.is_lost()).ok_or_else(stale)
    }

    /// Returns the partition and the identity of the record, if it was read from a dead-letter topic.
    pub(in crate::drivers::kafka) fn dead_letter(&self) -> Option<(i32, Uuid)> {
        (self.role() == Role::DeadLetters).then(|| (self.partition(), self.0.entry.stored.identity))
    }

    pub(in crate::drivers::kafka) fn role(&self) -> Role {
        self.0.ownership.role
    }

    pub(crate) fn partition(&self) -> i32 {
        self.0.ownership.partition
    }

    /// Returns true if both deliveries belong to the same assignment of a partition.
    pub(crate) fn has_same_owner(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0.ownership, &other.0.ownership)
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.0.ownership.is_lost()
    }

    /// Notes that the program begins or interrupts its work. Returns false if the partition is revoked, so no work may
    /// begin.
    pub(crate) fn set_in_use(&self, in_use: bool) -> bool {
        // Counts first, so that a rebalance either sees this delivery, or is seen here.
        self.0.count(in_use);
        let is_revoked = self.0.ownership.is_revoked();
        if is_revoked {
            self.0.count(false);
        }
        !is_revoked
    }
}

impl Delivery {
    fn leave_prefetch(&self) {
        if let bytes @ 1.. = self.prefetched_bytes.swap(0, SeqCst) {
            self.ownership.prefetched.fetch_sub(1, SeqCst);
            self.ownership.prefetched_bytes.fetch_sub(bytes, SeqCst);
        }
    }

    fn count(&self, in_use: bool) {
        match (self.is_in_use.swap(in_use, SeqCst), in_use) {
            (false, true) => self.ownership.in_use.fetch_add(1, SeqCst),
            (true, false) => self.ownership.in_use.fetch_sub(1, SeqCst),
            _ => return,
        };
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        self.count(false);
        self.leave_prefetch();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Weak;
    use std::time::UNIX_EPOCH;

    use super::{Budget, Checkpoint, Incoming, Partition, Polled, Role, Stored, Token};

    fn new(checkpoint: Checkpoint, end: i64) -> Partition {
        Partition::new(Weak::new(), Role::Main, 0, checkpoint, end)
    }

    fn push(partition: &mut Partition, offset: i64) -> bool {
        partition
            .push(Polled { partition: 0, offset, incoming: Incoming::Message(Stored::default()) }, UNIX_EPOCH)
    }

    /// Returns the offsets, up to 200, that are committed before they start.
    fn counted(mut partition: Partition) -> impl Iterator<Item = i64> {
        (0..200).filter(move |offset| {
            push(&mut partition, *offset);
            partition.take(1, &mut Budget { records: 1, bytes: 1 }, &mut Vec::new())
        })
    }

    fn take(partition: &mut Partition) -> Vec<Token> {
        let mut tokens = Vec::new();
        partition.take(usize::MAX, &mut Budget { records: usize::MAX, bytes: usize::MAX }, &mut tokens);
        tokens
    }

    /// Returns a partition with the offsets 0 to 4, of which only one is still in flight.
    fn with_unfinished(offset: usize) -> (Partition, Token) {
        let mut partition = new(Checkpoint::at(0), 0);
        assert!((0..5).all(|offset| push(&mut partition, offset)));
        let mut tokens = take(&mut partition);
        let unfinished = tokens.remove(offset);
        partition.finish(&tokens);
        (partition, unfinished)
    }

    #[test]
    fn a_record_behind_many_that_saw_a_crash_is_committed_before_it_starts() {
        assert!(counted(new(Checkpoint::read(0, "windlass1:0:100b"), 200)).eq(0..120));
    }

    #[test]
    fn a_record_that_is_newer_than_the_assignment_waits_for_no_commit() {
        assert!(counted(new(Checkpoint::at(0), 3)).eq(0..3));
    }

    #[test]
    fn a_batch_in_any_order_finishes_only_its_own_offsets() {
        let mut partition = new(Checkpoint::at(0), 0);
        assert!((0..7).all(|offset| push(&mut partition, offset)));
        let tokens = take(&mut partition);
        partition.requeue(&tokens[2]);
        partition.finish([4, 1, 2, 6, 0, 3, 1].map(|offset| &tokens[offset]));
        assert_eq!(partition.checkpoint.write(99), "windlass1:2:aCbB");
    }

    #[test]
    fn a_truncation_keeps_the_progress_before_it() {
        let (mut partition, unfinished) = with_unfinished(1);
        assert!(!push(&mut partition, 4));
        assert_eq!((partition.position(), unfinished.is_lost()), (1, true));
        assert_eq!(partition.checkpoint.write(99), "windlass1:1:aC");
    }

    #[test]
    fn an_old_delivery_does_not_finish_the_new_record_at_its_offset() {
        let (mut partition, unfinished) = with_unfinished(3);
        assert!(!push(&mut partition, 2) && push(&mut partition, 2));
        assert_eq!((take(&mut partition).len(), unfinished.is_lost()), (1, true));
        assert_eq!(partition.checkpoint.write(99), "windlass1:2:b");
    }

    #[test]
    fn only_the_first_close_renews_the_commit() {
        let mut partition = new(Checkpoint::at(5), 5);
        partition.committed = Some(Checkpoint::at(5));
        partition.close();
        assert!(partition.needs_commit());
        partition.needs_renewal = false;
        partition.close();
        assert!(!partition.needs_commit());
    }
}
