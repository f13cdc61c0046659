//! Requests to the registry, its failures and the cache.

use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use serde_json::{Value, json};
use tokio::net::TcpSocket;
use tokio::task::JoinHandle;
use windlass::ErrorKind::{Disconnected, NotFound, Other, Timeout, Unauthorized};
use windlass::Message;
use windlass::clock::ControlledClock;
use windlass::codec::{Codec, ConfluentAvro, SchemaRegistry};
use windlass::error::BoxError;

use crate::server::{Server, failure};
use crate::{Item, assert_fails, assert_invalid, decode, framed, lamp, record};

const SECOND: Duration = Duration::from_secs(1);

async fn start() -> (Server, ConfluentAvro, ControlledClock) {
    let (server, clock) = (Server::start().await, ControlledClock::new());
    let codec = ConfluentAvro::new(&SchemaRegistry::new(&server.url).clock(clock.clone())).unwrap();
    (server, codec, clock)
}

fn spawn(codec: &ConfluentAvro, message: Message) -> JoinHandle<Result<Item, BoxError>> {
    let codec = codec.clone();
    tokio::spawn(async move { decode(&codec, &message).await })
}

fn at_once(codec: &ConfluentAvro, name: &str) -> Result<Item, BoxError> {
    codec.decode_async(&record(name)).now_or_never().expect("no wait")
}

#[tokio::test]
async fn concurrent_records_cause_one_request_and_fill_the_cache() {
    let (server, codec, _) = start().await;
    assert_fails(Codec::<Item>::decode(&codec, &record("avro")), NotFound, "call `decode_async`");
    for result in join_all((0..100).map(|_| spawn(&codec, record("avro")))).await {
        assert_eq!(result.unwrap().unwrap(), lamp());
    }
    assert_eq!(Codec::<Item>::decode(&codec, &record("avro")).unwrap(), lamp());
    assert_eq!(server.state().requests, ["GET /schemas/ids/1"]);
}

#[tokio::test]
async fn each_failure_has_its_kind_and_is_remembered_for_a_second() {
    let (server, codec, clock) = start().await;
    for (reply, kind, text) in [
        (failure(401, "no"), Unauthorized, "check `basic_auth` or `bearer_token`"),
        (failure(40301, "no"), Unauthorized, "access to the subject"),
        (failure(40403, "no"), NotFound, "check that the producer uses this registry"),
        ((404, Value::Null), NotFound, "check that the URL"),
        (failure(404, "no"), NotFound, "/apis/ccompat/"),
        (failure(429, "no"), Other, "429 Too Many Requests"),
        (failure(50001, "store\nfailed"), Other, r#"500 Internal Server Error ("store\nfailed")"#),
        ((503, Value::Null), Other, "503"),
        ((307, Value::Null), Other, "redirects"),
        ((200, json!("<html>")), Other, "the response contains no schema"),
        ((200, json!("x".repeat(17 << 20))), Other, "the response is larger"),
    ] {
        let before = server.requests();
        server.state().reply = Some(reply);
        assert_fails(decode::<Item>(&codec, &record("avro")).await, kind, text);
        assert_fails(at_once(&codec, "avro"), kind, &format!("(url {}/, schema 1)", server.url));
        assert_eq!(server.requests(), before + 1);
        clock.advance(SECOND).await;
    }
    server.state().reply = None;
    assert_eq!(decode::<Item>(&codec, &record("avro")).await.unwrap(), lamp());
}

#[tokio::test]
async fn an_unreachable_registry_is_disconnected() {
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let registry = SchemaRegistry::new(format!("http://{}", closed.local_addr().unwrap()));
    let codec = ConfluentAvro::new(&registry).unwrap();
    assert_fails(decode::<Item>(&codec, &record("avro")).await, Disconnected, "check that it is running");
    assert_fails(codec.with_latest_schema("orders-value").await, Disconnected, "subject orders-value");
}

#[tokio::test]
async fn a_registry_that_hangs_occupies_one_caller_after_the_first_timeout() {
    let (server, codec, clock) = start().await;
    decode::<Item>(&codec, &record("avro")).await.unwrap();
    server.state().hangs_on = Some("/");
    let first = spawn(&codec, record("avro 2"));
    server.until_requests(2).await;
    assert_eq!(at_once(&codec, "avro").unwrap(), lamp());
    clock.advance(5 * SECOND).await;
    assert_fails(first.await.unwrap(), Timeout, "did not respond within 5s");
    assert_fails(at_once(&codec, "avro with header"), Timeout, "did not respond");

    clock.advance(SECOND).await;
    let second = spawn(&codec, record("avro 2"));
    server.until_requests(3).await;
    assert_fails(at_once(&codec, "avro 2"), Timeout, "did not respond");
    clock.advance(5 * SECOND).await;
    assert_fails(second.await.unwrap(), Timeout, "did not respond");

    server.state().hangs_on = None;
    clock.advance(SECOND).await;
    assert_eq!(decode::<Item>(&codec, &record("avro 2")).await.unwrap(), lamp());
}

#[tokio::test]
async fn a_cancelled_lookup_leaves_nothing_behind() {
    let (server, codec, _) = start().await;
    server.state().hangs_on = Some("/");
    let cancelled = spawn(&codec, record("avro"));
    server.until_requests(1).await;
    cancelled.abort();
    assert!(cancelled.await.unwrap_err().is_cancelled());
    server.state().hangs_on = None;
    assert_eq!(decode::<Item>(&codec, &record("avro")).await.unwrap(), lamp());
}

#[tokio::test]
async fn a_flood_of_bad_ids_neither_evicts_nor_blocks_good_ones() {
    let (server, codec, _) = start().await;
    decode::<Item>(&codec, &record("avro")).await.unwrap();
    for result in join_all((5_000..6_200).map(|id| spawn(&codec, framed(id, b"")))).await {
        assert_fails(result.unwrap(), NotFound, "does not exist");
    }
    assert_eq!(at_once(&codec, "avro").unwrap(), lamp());

    server.state().hangs_on = Some("/ids/9");
    let before = server.requests();
    let _slow: Vec<_> = (9_000..9_020).map(|id| spawn(&codec, framed(id, b""))).collect();
    server.until_requests(before + 20).await;
    assert_eq!(decode::<Item>(&codec, &record("avro 2")).await.unwrap(), lamp());
}

#[tokio::test]
async fn the_cache_keeps_the_thousand_schemas_that_were_used_last() {
    let (server, codec, _) = start().await;
    server.state().reply = Some((200, json!({ "schema": "\"int\"" })));
    for id in (1..=1_000).chain([1, 1_001]) {
        assert_eq!(decode::<u8>(&codec, &framed(id, &[2])).await.unwrap(), 1);
    }
    let is_missing = |id: &u32| Codec::<u8>::decode(&codec, &framed(*id, &[2])).is_err();
    assert_eq!((1..=1_001).filter(is_missing).collect::<Vec<_>>(), [2]);
}

#[tokio::test]
async fn missing_references_are_retried_and_circular_ones_end() {
    let (server, codec, _) = start().await;
    let refers_to = |subject| json!({ "schema": "\"T\"", "references": [{ "name": "T", "subject": subject, "version": 1 }] });
    let id = server.state().add("own", refers_to("gone"));
    assert_fails(decode::<Item>(&codec, &framed(id, b"")).await, NotFound, "version 1 of \"gone\"");
    let id = server.state().add("circle", refers_to("circle"));
    assert_invalid(
        decode::<Item>(&codec, &framed(id, b"")).await,
        "not defined in the schema or in its references",
    );
}

#[tokio::test]
async fn a_schema_is_registered_only_if_it_is_new() {
    let (server, codec, clock) = start().await;
    let first = codec.with_schema("own", "\"int\"").await.unwrap();
    server.state().refusal = Some(failure(40301, "read only"));
    let second = codec.with_schema("own", "\"int\"").await.unwrap();
    for codec in [first, second] {
        assert_eq!(codec.encode(&1).unwrap().body(), framed(11, &[2]).body());
    }
    assert_fails(codec.with_schema("own", "\"long\"").await, Unauthorized, "subject own");
    server.state().refusal = Some(failure(409, "incompatible"));
    assert_invalid(codec.with_schema("own", "\"string\"").await, "compatible with earlier versions");
    server.state().refusal = Some(failure(42201, "Invalid schema"));
    assert_invalid(codec.with_schema("own", "{").await, "correct the schema");
    assert_fails(codec.with_latest_schema("gone").await, NotFound, "the subject does not exist");

    server.state().hangs_on = Some("/");
    let slow = tokio::spawn(async move { codec.with_schema("own", "\"int\"").await });
    clock.until_sleepers(1).await.unwrap();
    clock.advance(5 * SECOND).await;
    assert_fails(slow.await.unwrap(), Timeout, "subject own");
}

/// Any body that starts with the byte 1 seems to have a GUID, and must not be postponed forever.
#[tokio::test]
async fn a_registry_without_guids_is_not_taken_for_a_wrong_url() {
    let server = Server::start().await;
    server.state().lacks_guids = true;
    let message = Message::new(vec![1; 20]);
    assert_fails(decode::<Item>(&server.avro(), &message).await, NotFound, "does not support");
    server.state().reply = Some(failure(404, "no"));
    assert_fails(decode::<Item>(&server.avro(), &message).await, NotFound, "check that the URL");
}
