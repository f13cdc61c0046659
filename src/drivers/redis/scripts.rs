//! Joins the Lua scripts from their parts.

use std::sync::LazyLock;

use crate::drivers::common::redis::lua::shorten;

macro_rules! scripts {
    ($($name:ident = $($part:literal)+;)+) => {
        $(pub(super) static $name: LazyLock<String> =
            LazyLock::new(|| shorten(concat!($(include_str!(concat!("scripts/", $part, ".lua"))),+)));)+
    };
}

scripts! {
    ACK = "stream" "ack";
    BROWSE = "stream" "now" "queue" "browse";
    COUNT = "count";
    CREATE = "stream" "create";
    FETCH = "stream" "now" "queue" "signal" "dropped" "sweep" "read" "outlook" "fetch";
    JOIN = "stream" "now" "queue" "join";
    OLDEST = "stream" "now" "queue" "oldest";
    OWNER = "stream" "owner";
    PAGE = "page";
    PROBE = "probe";
    PUBLISH_AFTER = "now" "signal" "publish_after";
    PUBLISH_ONCE = "publish_once";
    QUICK_FETCH = "now" "read" "quick_fetch";
    REPUBLISH = "stream" "queue" "republish";
    SETTLE = "stream" "now" "queue" "signal" "settle";
    STATS = "stream" "now" "queue" "stats";
}

/// Returns the long scripts that run for each message or batch.
pub(super) fn frequent() -> [&'static str; 6] {
    [&ACK, &FETCH, &PUBLISH_AFTER, &QUICK_FETCH, &REPUBLISH, &SETTLE]
}
