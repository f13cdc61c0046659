//! The indexes that the script leaves out on a large table, and that `migrate` then builds without blocking writes.

use crate::drivers::postgres::priorities::priority;

pub(super) struct LateIndex {
    pub(super) name: &'static str,
    pub(super) purpose: &'static str,
    /// The same as in its migration.
    pub(super) definition: &'static str,
}

pub(super) const FOR_KEYS: LateIndex = LateIndex {
    name: "messages_turn",
    purpose: "keyed queues",
    definition: "(queue, message_key, turn, (CASE turn WHEN 2 THEN due_at END), number) WHERE message_key IS NOT NULL",
};

pub(super) const FOR_PRIORITIES: LateIndex = LateIndex {
    name: "messages_priority",
    purpose: "priorities",
    definition: concat!(
        r#"(queue COLLATE "C", "#,
        priority!(),
        " DESC, due_at, number) WHERE ",
        priority!(),
        " IS NOT NULL"
    ),
};

pub(super) const INDEXES: [LateIndex; 2] = [FOR_KEYS, FOR_PRIORITIES];
