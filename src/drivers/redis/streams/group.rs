//! Joins a consumer group, and remembers its position, to create it again if it is deleted or the server loses its
//! data.
//!
//! The receiver records each fetch here. [`Group::join`] runs at each check, and when a fetch or a settlement finds no
//! group.
//!
//! Here and in the scripts, `is_exclusive` means that this group is the only reader of a stream that windlass may trim,
//! so an ack deletes its entry. That is unrelated to the exclusive queues of `claim` and `subscribe`.

use parking_lot::{Mutex, MutexGuard};

use super::queue::Queue;
use super::{LOG, scripts};
use crate::error::{ErrorKind, Result};

/// The reply of `join.lua`: `is_exclusive`, the start of the group if it was just created, its last delivered entry and
/// number of pending entries, and the flags for warnings.
type JoinReply = (bool, Option<String>, (String, u64), [bool; 4]);

/// The problems that a join has found, which the check reports as warnings.
pub(super) struct Joined {
    /// True if an unused default group prevents trimming.
    pub(super) is_held_back: bool,
    pub(super) lacks_dead_letters: bool,
    /// True if the position of the group is in the future, so that it skips new entries.
    pub(super) is_ahead: bool,
}

/// The group of a source, as its last fetch or join has seen it.
pub(super) struct Group {
    creates_dead_letters: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// True after the first join. If a later one has to create the group, it was lost, which is worth a warning.
    has_joined: bool,
    /// True if this was the only group of a stream whose acked entries windlass deletes.
    is_exclusive: bool,
    /// The last entry that the group has received.
    delivered: Option<String>,
    /// An entry up to which the group has acked or skipped all. Only a join that finds nothing pending advances it.
    settled: Option<String>,
    /// The limit of a keyed queue, which a join restores with the group.
    max_per_key: Option<u32>,
}

impl Group {
    pub(super) fn new(creates_dead_letters: bool) -> Self {
        Self { creates_dead_letters, state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Notes the result of a fetch.
    pub(super) fn advance(&self, is_exclusive: bool, delivered: Option<&str>) {
        let mut state = self.state();
        state.is_exclusive = is_exclusive;
        if let Some(entry) = delivered {
            state.delivered = Some(entry.to_owned());
        }
    }

    pub(super) fn note_limit(&self, max_per_key: Option<u32>) {
        self.state().max_per_key = max_per_key;
    }

    /// Creates the group and its dead-letter queue if they are missing, also after the server has lost its data.
    pub(super) async fn join(&self, operation: &'static str, queue: &Queue) -> Result<Joined> {
        let mut join = queue.script(&scripts::JOIN);
        {
            let state = self.state();
            // With `is_exclusive`, acks delete entries, so an earlier start repeats only those that were in flight.
            let start = if state.is_exclusive { &state.settled } else { &state.delivered };
            join.arg(state.is_exclusive)
                .arg(self.creates_dead_letters)
                .arg(start.as_deref().unwrap_or("0-0"))
                .arg(queue.is_owner)
                .arg(state.max_per_key.unwrap_or(0));
        }
        let joining = queue.run::<JoinReply>(operation, &join).await;
        let mut state = self.state();
        if joining.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            // A stream that appears later has only new entries.
            (state.delivered, state.settled) = (None, None);
        }
        let (
            is_exclusive,
            created_at,
            (last, pending),
            [is_foreign, is_held_back, lacks_dead_letters, is_ahead],
        ) = joining?;
        let is_lost = state.has_joined && created_at.is_some();
        if pending == 0 {
            state.settled = Some(last.clone());
        }
        (state.has_joined, state.is_exclusive, state.delivered) = (true, is_exclusive, Some(last));
        drop(state);
        if is_lost {
            tracing::warn!(
                target: LOG, queue = queue.name, group = queue.group, after = created_at,
                "some messages may be redelivered, because the consumer group was missing and windlass \
                 created it again; if you meant to remove the group, stop its consumers first"
            );
        }
        if is_foreign {
            queue.warn_of_growth();
        }
        Ok(Joined { is_held_back, lacks_dead_letters, is_ahead })
    }
}
