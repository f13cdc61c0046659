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
    FETCH = "stream" "now" "queue" "sweep" "read" "fetch";
    JOIN = "stream" "queue" "join";
    OWNER = "stream" "owner";
    PROBE = "probe";
    PUBLISH_AFTER = "now" "publish_after";
    PUBLISH_ONCE = "publish_once";
    QUICK_FETCH = "now" "read" "quick_fetch";
    REPUBLISH = "stream" "queue" "republish";
    SETTLE = "stream" "now" "queue" "settle";
    STATS = "stream" "now" "queue" "stats";
}
