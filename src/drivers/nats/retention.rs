//! Finds the age at which the server deletes a message. Does no I/O.

use std::time::Duration;

use super::api::Stream;
use super::wire::Frame;

/// The header of a [per-message TTL](https://docs.nats.io/learn/jetstream/message-ttl): seconds, a duration such as
/// `1h30m`, or `never`.
const TTL_HEADER: &str = "Nats-TTL";

pub(super) fn stream_max_age(stream: &Stream) -> Option<Duration> {
    u64::try_from(stream.max_age).ok().filter(|nanos| *nanos > 0).map(Duration::from_nanos)
}

/// Returns the shorter of a message's TTL and the `max_age` of its stream. A TTL of `never` exempts it from both.
pub(super) fn message_max_age(frame: &Frame, max_age: Option<Duration>) -> Option<Duration> {
    let Some(text) = frame.header(TTL_HEADER).and_then(|value| str::from_utf8(value).ok()) else {
        return max_age;
    };
    if text.eq_ignore_ascii_case("never") {
        return None;
    }
    let ttl = text.parse().map(Duration::from_secs).or_else(|_| humantime::parse_duration(text));
    ttl.ok().filter(|ttl| !ttl.is_zero()).into_iter().chain(max_age).min()
}

#[test]
fn a_message_has_the_shorter_of_its_ttl_and_the_max_age() {
    let seconds = |ttl: &str, max_age: Option<u64>| {
        let frame =
            Frame { headers: format!("NATS/1.0\r\n{TTL_HEADER}: {ttl}\r\n\r\n").into(), ..Frame::default() };
        message_max_age(&frame, max_age.map(Duration::from_secs)).map(|time| time.as_secs())
    };
    let ttls = ["90", "1m30s", "1.5h", "0", "soon", "Never"];
    assert_eq!(ttls.map(|ttl| seconds(ttl, None)), [Some(90), Some(90), Some(5_400), None, None, None]);
    assert_eq!(
        ttls.map(|ttl| seconds(ttl, Some(600))),
        [Some(90), Some(90), Some(600), Some(600), Some(600), None]
    );
}
