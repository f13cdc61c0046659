//! Concatenates the Lua scripts from the files in `scripts/`.
//!
//! The parts of a script share one scope, so each can use the locals of those before it, and their order matters. The
//! scripts read and write BullMQ's keys for a whole batch of jobs at once. The tests in
//! `tests/integration/drivers/redis/bullmq/twins.rs` compare their results with those of a Node.js worker.

use std::sync::LazyLock;

use crate::drivers::redis::client::lua::shorten;

macro_rules! scripts {
    ($($name:ident = $($part:literal)+;)+) => {
        $(pub(super) static $name: LazyLock<String> =
            LazyLock::new(|| shorten(concat!($(include_str!(concat!("scripts/", $part, ".lua"))),+)));)+
    };
}

scripts! {
    ACTIVE = "base" "active";
    ACTIVITY = "base" "activity";
    BROWSE = "base" "read" "browse";
    CHANGE = "base" "queue" "urgent" "flow" "change";
    COUNT = "base" "count";
    DELETE = "base" "queue" "urgent" "flow" "delete";
    EDIT = "base" "edit";
    FAILED_PAGE = "base" "failed_page";
    RESERVE_FAILED = "base" "read" "reserve_failed";
    LIST = "base" "queue" "urgent" "list";
    REPORT = "base" "queue" "report";
    OLDEST = "base" "queue" "urgent" "oldest";
    ADD_NEXT_RUN = "base" "queue" "urgent" "add_next_run";
    PROBE = "probe";
    // The server hashes the text of a script for each call, so plain jobs have a shorter one.
    PUBLISH = "base" "queue" "next_id" "publish";
    PUBLISH_ONCE = "base" "queue" "urgent" "next_id" "publish_once";
    PUBLISH_URGENT = "base" "queue" "urgent" "next_id" "publish";
    REGISTER_SCHEDULE = "base" "register_schedule";
    SCHEDULERS = "base" "schedulers";
    SETTLE = "base" "queue" "urgent" "flow" "finish" "settle";
    SETTLE_FAILED = "base" "read" "queue" "urgent" "flow" "settle_failed";
    TAKE = "base" "read" "queue" "urgent" "take";
}

/// Returns the scripts that run for each job or batch. They are sent by their digests, if the user may do that.
pub(super) fn frequent() -> [&'static str; 6] {
    [&REPORT, &PUBLISH, &PUBLISH_ONCE, &PUBLISH_URGENT, &SETTLE, &TAKE]
}
