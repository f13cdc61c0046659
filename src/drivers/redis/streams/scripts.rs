//! Concatenates the Lua scripts from the files in `scripts/`.
//!
//! The parts of a script share one scope, so each can use the locals of those before it, and their order matters. The
//! last part returns the reply. Scripts that include `queue` take the keys and arguments of `Queue::script`.

use std::sync::LazyLock;

use crate::drivers::redis::client::lua::shorten;

macro_rules! scripts {
    ($($name:ident = $($part:literal)+;)+) => {
        $(pub(super) static $name: LazyLock<String> =
            LazyLock::new(|| shorten(concat!($(include_str!(concat!("scripts/", $part, ".lua"))),+)));)+
    };
}

scripts! {
    ACK = "stream" "ack";
    ACTIVITY = "stream" "now" "claimed" "ids" "queue" "failures" "activity";
    BROADCAST = "now" "broadcast";
    BROWSE = "stream" "now" "claimed" "ids" "queue" "browse";
    CHANGE = "stream" "now" "claimed" "ids" "queue" "signal" "change";
    COUNT = "count";
    CREATE = "stream" "claimed" "manual_group" "create";
    DELAYED_PAGE = "stream" "now" "claimed" "ids" "queue" "delayed_page";
    FETCH = "stream" "now" "claimed" "ids" "queue" "signal" "dropped" "failures" "sweep" "read" "forecast" "fetch";
    HOLD = "stream" "now" "claimed" "ids" "queue" "hold";
    IN_FLIGHT = "stream" "now" "claimed" "ids" "queue" "in_flight";
    JOIN = "stream" "now" "claimed" "ids" "queue" "manual_group" "join";
    KEYED_CHANGE = "stream" "now" "claimed" "ids" "queue" "keyed/state" "keyed/turns" "keyed/change";
    KEYED_CONVERT = "stream" "now" "claimed" "ids" "queue" "keyed/state" "keyed/turns" "keyed/admit" "keyed/convert";
    KEYED_COUNT = "stream" "now" "claimed" "ids" "queue" "keyed/state" "keyed/count";
    KEYED_CREATE = "stream" "now" "claimed" "ids" "queue" "keyed/state" "keyed/create";
    KEYED_FETCH = "stream" "now" "claimed" "ids" "queue" "signal" "dropped" "failures" "sweep" "forecast"
        "keyed/state" "keyed/turns" "keyed/admit" "keyed/fetch";
    KEYED_PAGE = "stream" "now" "claimed" "ids" "queue" "keyed/state" "keyed/page";
    KEYED_SETTLE = "stream" "now" "claimed" "ids" "queue" "keyed/state" "keyed/turns" "failures" "keyed/settle";
    LIMIT_PAUSE = "limit/state" "limit/pause";
    LIMIT_RESERVE = "limit/state" "limit/reserve";
    OLDEST = "stream" "now" "claimed" "ids" "queue" "oldest";
    OWNER = "stream" "owner";
    OWNERSHIP = "now" "ownership";
    PAGE = "page";
    PROBE = "probe";
    PUBLISH_AFTER = "now" "signal" "claimed" "postpone" "publish_after";
    PUBLISH_IN_CLUSTER = "publish_in_cluster";
    PUBLISH_ONCE = "now" "signal" "claimed" "postpone" "publish_once";
    QUICK_FETCH = "now" "read" "quick_fetch";
    REGISTER_SCHEDULE = "now" "register_schedule";
    REPUBLISH = "stream" "claimed" "ids" "queue" "republish";
    RETENTION = "stream" "now" "ids" "retention";
    SETTLE = "stream" "now" "claimed" "ids" "queue" "signal" "failures" "settle";
    STATS = "stream" "now" "claimed" "ids" "queue" "stats";
    WAKE = "stream" "now" "claimed" "ids" "queue" "signal" "wake";
}

/// Returns the long scripts that run for each message or batch. They are sent by their digests, if the user may do
/// that.
pub(super) fn frequent() -> [&'static str; 9] {
    [
        &ACK,
        &FETCH,
        &KEYED_FETCH,
        &KEYED_SETTLE,
        &PUBLISH_AFTER,
        &PUBLISH_ONCE,
        &QUICK_FETCH,
        &REPUBLISH,
        &SETTLE,
    ]
}
