//! Joins the Lua scripts from their parts.

use std::sync::LazyLock;

use crate::drivers::redis_client::lua::shorten;

macro_rules! scripts {
    ($($name:ident = $($part:literal)+;)+) => {
        $(pub(super) static $name: LazyLock<String> =
            LazyLock::new(|| shorten(concat!($(include_str!(concat!("scripts/", $part, ".lua"))),+)));)+
    };
}

scripts! {
    ACK = "stream" "ack";
    ACTIVITY = "stream" "now" "claimed" "ids" "queue" "activity";
    BROADCAST = "now" "broadcast";
    BROWSE = "stream" "now" "claimed" "ids" "queue" "browse";
    CHANGE = "stream" "now" "claimed" "ids" "queue" "signal" "change";
    COUNT = "count";
    CREATE = "stream" "claimed" "create";
    DELAYED_PAGE = "stream" "now" "claimed" "ids" "queue" "delayed_page";
    FETCH = "stream" "now" "claimed" "ids" "queue" "signal" "dropped" "sweep" "read" "outlook" "fetch";
    HOLD = "stream" "now" "claimed" "ids" "queue" "hold";
    JOIN = "stream" "now" "claimed" "ids" "queue" "join";
    OLDEST = "stream" "now" "claimed" "ids" "queue" "oldest";
    OWNER = "stream" "owner";
    OWNERSHIP = "now" "ownership";
    PAGE = "page";
    PROBE = "probe";
    PUBLISH_AFTER = "now" "signal" "claimed" "postpone" "publish_after";
    PUBLISH_IN_CLUSTER = "publish_in_cluster";
    PUBLISH_ONCE = "now" "signal" "claimed" "postpone" "publish_once";
    QUICK_FETCH = "now" "read" "quick_fetch";
    REPUBLISH = "stream" "claimed" "ids" "queue" "republish";
    RETENTION = "stream" "now" "ids" "retention";
    SETTLE = "stream" "now" "claimed" "ids" "queue" "signal" "settle";
    STATS = "stream" "now" "claimed" "ids" "queue" "stats";
}

/// Returns the long scripts that run for each message or batch.
pub(super) fn frequent() -> [&'static str; 7] {
    [&ACK, &FETCH, &PUBLISH_AFTER, &PUBLISH_ONCE, &QUICK_FETCH, &REPUBLISH, &SETTLE]
}
