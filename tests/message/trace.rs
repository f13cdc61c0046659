use tokio_util::sync::CancellationToken;
use windlass::message::{HeaderValue, TraceParent};
use windlass::{Context, Message};

const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

#[test]
fn a_trace_parent_is_read_as_the_w3c_recommends() {
    let expected: TraceParent = PARENT.parse().unwrap();
    assert_eq!((expected.to_string().as_str(), expected.sampled()), (PARENT, true));
    let fields = &PARENT[2..53];
    for (header, sampled) in [
        (format!("00{fields}00"), false),
        (format!("00{fields}02"), false),
        (format!("00{fields}ff"), true),
        (format!("01{fields}01"), true),
        (format!("cc{fields}01-what-the-future-will-be-like"), true),
    ] {
        let parent: TraceParent = header.parse().unwrap();
        assert_eq!((parent.trace_id(), parent.parent_id()), (expected.trace_id(), expected.parent_id()));
        assert_eq!(parent.sampled(), sampled, "{header}");
    }
    for header in [
        String::new(),
        format!("{PARENT}-more"),
        format!("{PARENT} "),
        format!("ff{fields}01"),
        format!("cc{fields}01.more"),
        format!("0g{fields}01"),
        format!("00{fields}0"),
        format!("00{fields}+1"),
        PARENT.to_uppercase(),
        PARENT.replace('-', "_"),
        PARENT.replace("4bf92f3577b34da6a3ce929d0e0e4736", &"0".repeat(32)),
        PARENT.replace("00f067aa0ba902b7", &"0".repeat(16)),
        PARENT.replace("4bf9", "éé"),
    ] {
        assert!(header.parse::<TraceParent>().is_err(), "{header}");
    }
}

#[test]
fn a_context_carries_the_correlation_id_and_the_trace_to_the_next_message() {
    let future = PARENT.replacen("00", "cc", 1) + "-more";
    let text = |message: &Message, name| {
        message.headers().get(name).and_then(HeaderValue::as_str).map(str::to_owned)
    };
    let cause = Message::new("").with_id("order-7").with_header("tracestate", "rojo=1");
    let carry = |cause: &Message, next| Context::new(cause.clone(), CancellationToken::new()).carry(next);

    let next = carry(&cause.clone().with_header("traceparent", &*future), Message::new(""));
    assert_eq!(next.correlation_id(), Some("order-7"));
    assert_eq!(text(&next, "traceparent"), Some(future.clone()), "not changed");
    assert_eq!(text(&next, "tracestate").as_deref(), Some("rojo=1"));

    let next = carry(&cause.clone().with_header("traceparent", "invalid"), Message::new(""));
    assert!(next.headers().is_empty(), "{next:?}");

    let own = Message::new("").with_header("traceparent", PARENT).with_correlation_id("mine");
    let next = carry(&cause.with_header("traceparent", &*future), own);
    assert_eq!((next.correlation_id(), text(&next, "traceparent").as_deref()), (Some("mine"), Some(PARENT)));
    assert_eq!(text(&next, "tracestate"), None);

    let next = next.with_header("tracestate", "rojo=1").with_trace_parent(PARENT.parse().unwrap());
    assert_eq!(text(&next, "tracestate").as_deref(), Some("rojo=1"), "the same trace");
    let other = PARENT.replace("4bf9", "5bf9").parse().unwrap();
    assert_eq!(text(&next.with_trace_parent(other), "tracestate"), None);

    let long = "7".repeat(300);
    let next = carry(&Message::new("").with_id(&*long), Message::new(""));
    assert_eq!((next.correlation_id(), text(&next, "x-correlation-id")), (None, Some(long)));
}
