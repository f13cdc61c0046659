//! Messages as JSON Lines.

use std::sync::mpsc;

use bytes::Bytes;
use proptest::prelude::*;
use tokio::io::{AsyncWriteExt, BufReader};
use windlass::json_lines::{Import, read, write};
use windlass::memory::{MemoryBroker, MemoryQueue, Operation};
use windlass::message::{HeaderValue, Route};
use windlass::{Error, ErrorKind, Message};

fn header() -> impl Strategy<Value = HeaderValue> {
    let bytes = || any::<Vec<u8>>().prop_map(Bytes::from);
    let scalar = prop_oneof![
        Just(HeaderValue::Null),
        any::<bool>().prop_map_into(),
        any::<i8>().prop_map_into(),
        any::<u8>().prop_map_into(),
        any::<i16>().prop_map_into(),
        any::<u16>().prop_map_into(),
        any::<i32>().prop_map_into(),
        any::<u32>().prop_map_into(),
        any::<i64>().prop_map_into(),
        prop::num::f32::ANY.prop_map_into(),
        prop::num::f64::ANY.prop_map_into(),
        any::<(u8, u32)>().prop_map(|(scale, value)| HeaderValue::Decimal { scale, value }),
        any::<u64>().prop_map(HeaderValue::Timestamp),
        "(?s).{0,9}".prop_map_into(),
        bytes().prop_map(HeaderValue::RawText),
        bytes().prop_map(HeaderValue::Bytes),
    ];
    scalar.prop_recursive(3, 12, 3, |inner| {
        let table = prop::collection::vec(("[$]?(table|bytes|i8|x)", inner.clone()), 0..3);
        prop_oneof![
            prop::collection::vec(inner, 0..3).prop_map_into(),
            table.prop_map(|entries| HeaderValue::Table(entries.into_iter().collect())),
        ]
    })
}

/// Floats are compared as text, so that NaN equals itself.
fn describe(message: &Message) -> String {
    let properties = [message.content_type(), message.content_encoding(), message.correlation_id()];
    format!("{:?}", (message.id(), message.body(), message.headers(), properties, message.route()))
}

proptest! {
    #![proptest_config(crate::support::seeded())]

    #[test]
    fn each_message_is_read_back_exactly(
        body in prop_oneof![any::<Vec<u8>>(), "[\0-\u{100}]{0,20}".prop_map(String::into_bytes)],
        headers in prop::collection::vec(("[$a]{0,2}", header()), 0..4),
        id in "(?s).{0,9}",
        text in prop::option::of(".{0,5}"),
    ) {
        let mut message = Message::new(body).with_id(id).with_headers(headers.into_iter().collect());
        if let Some(text) = text {
            message = message.with_content_type(&text).with_content_encoding("lz4").with_correlation_id("7");
            message = message.with_route(Route::new("events", text));
        }
        let line = write(&message);
        prop_assert!(!line.contains(char::is_control));
        prop_assert_eq!(describe(&read(line.as_bytes()).unwrap()), describe(&message));
    }
}

/// Returns an import, its queue, and the errors of its bad lines.
fn import() -> (Import, MemoryQueue, mpsc::Receiver<String>) {
    let (memory, (sender, errors)) = (MemoryBroker::new(), mpsc::channel());
    let import = Import::new(&memory.broker(), "orders")
        .on_bad_line(move |error| sender.send(error.to_string()).unwrap());
    (import, memory.queue("orders"), errors)
}

fn bodies(queue: &MemoryQueue) -> Vec<Bytes> {
    queue.messages().iter().map(|message| message.body().clone()).collect()
}

#[tokio::test]
async fn bodies_stay_as_they_are_and_each_bad_line_is_named() {
    let (import, orders, errors) = import();
    let long = format!("\"{}\"", "x".repeat(98));
    let lines: [&[u8]; 12] = [
        b"\xef\xbb\xbf{\"z\": 1e400, \"id\": 1, \"body\": 2}",
        b"",
        b"{\"a\": ",
        b" \t",
        b"\"\xff\"",
        &[b'7'; 1_000],
        long.as_bytes(),
        br#"{"windlass_message": 1, "bdy": ""}"#,
        br#"{"windlass_message": 2}"#,
        br#"{"windlass_message": 1, "headers": {"shard": {"$u8": 256}}}"#,
        b"1 2",
        br#"{"windlass_message": 1, "body": "last"}"#,
    ];
    let (import, input) = (import.max_line_bytes(100).header("tenant", "acme"), lines.join(&b"\r\n"[..]));
    let checked = import.check(&input[..]).await.unwrap();
    assert_eq!(
        (checked.published, checked.bad_lines, errors.try_iter().count(), bodies(&orders).len()),
        (3, 7, 7, 0)
    );

    assert_eq!(import.run(&input[..]).await.unwrap(), checked);
    assert_eq!(bodies(&orders), [&lines[0][3..], long.as_bytes(), b"last"]);
    assert!(orders.messages().iter().all(|message| message.headers().get("tenant").is_some()));
    let expected = [
        (3, "invalid JSON"),
        (5, "UTF-8"),
        (6, "1000 bytes"),
        (8, "`bdy`"),
        (9, "version 2"),
        (10, "\"shard\""),
        (11, "column 3"),
    ];
    let errors = Vec::from_iter(errors.try_iter());
    assert_eq!(errors.len(), expected.len(), "{errors:?}");
    for (error, (number, text)) in errors.iter().zip(expected) {
        assert!(
            error.ends_with(&format!("(line {number})"))
                && error.contains(text)
                && !error.contains("line 1 "),
            "{error}"
        );
    }
}

#[tokio::test]
async fn an_error_of_the_broker_names_the_line_from_which_to_go_on() {
    let (import, orders, errors) = import();
    orders.fail_next(Operation::Publish, Error::new(ErrorKind::Invalid, "publish"));
    orders.fail_next(Operation::Publish, Error::new(ErrorKind::Disconnected, "publish"));
    let error = import.run(&b"1\n\n2\n"[..]).await.unwrap_err();
    assert_eq!(
        [errors.recv().unwrap(), error.to_string()],
        ["publish: invalid (line 1)", "publish: no connection (line 3)"]
    );

    let (mut pipe, input) = tokio::io::duplex(64);
    let running = tokio::spawn(async move { import.run(BufReader::new(input)).await });
    pipe.write_all(b"1\n").await.unwrap();
    orders.until(|orders| orders.messages().len() == 1).await.unwrap();
    orders
        .fail_next(Operation::Publish, Error::new(ErrorKind::Unconfirmed, "publish").with_message("frozen"));
    pipe.write_all(b"2\n").await.unwrap();
    let error = running.await.unwrap().unwrap_err().to_string();
    for text in ["frozen; all earlier lines were published", "`--start-line 2` (", "may duplicate"] {
        assert!(error.contains(text), "{error}");
    }
}

#[tokio::test]
async fn an_input_of_another_kind_is_refused_soon() {
    let (import, orders, errors) = import();
    assert!(import.run(&b"\xff\xfe1\0\n\0"[..]).await.unwrap_err().to_string().contains("UTF-16"));
    let error = import.run(format!("1\n{}", "a,b\n".repeat(1_000)).as_bytes()).await.unwrap_err();
    assert!(error.to_string().ends_with("(line 101)"), "{error}");
    assert_eq!((errors.try_iter().count(), bodies(&orders).len()), (100, 1));
}

#[tokio::test]
async fn a_line_is_published_before_the_next_one_arrives() {
    let ((import, orders, _), (mut pipe, input)) = (import(), tokio::io::duplex(64));
    let running = tokio::spawn(async move { import.run(BufReader::new(input)).await });
    for count in 1..=3 {
        pipe.write_all(b"{}\n").await.unwrap();
        orders.until(|orders| orders.messages().len() == count).await.unwrap();
    }
    drop(pipe);
    assert_eq!(running.await.unwrap().unwrap().published, 3);
}

#[test]
fn a_body_of_zeros_does_not_grow_sixfold() {
    assert!(write(&Message::new(vec![0; 30_000])).len() < 41_000);
}
