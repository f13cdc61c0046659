//! A server that refuses scripts without a key, as ElastiCache Serverless does. The tests of BullMQ include this file, too.

use windlass::Broker;

use crate::support::redis::{plain, start};
use crate::support::redis_host::{RedisHost, refuse};
use crate::support::{Proxy, receive};
use crate::traffic::{assert_ordered, calls};

const SCHEME: &str = env!("CARGO_CRATE_NAME");

fn refuse_keyless(command: &mut Vec<Vec<u8>>) {
    if command[0].starts_with(b"EVAL") && command[2] == b"0" {
        refuse(command, "ERR Lua scripts without any input keys are not supported.");
    }
}

fn refuse_digests(command: &mut Vec<Vec<u8>>) {
    if command[0] == b"EVALSHA" {
        refuse(command, "ERR this plan lacks the command");
    }
}

async fn open_with_queue(login: &str, port: u16) -> Broker {
    let broker = windlass::open(&format!("{SCHEME}://{login}127.0.0.1:{port}")).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    broker
}

/// Returns the fewest bytes that the client has sent for one of several lone messages.
async fn bytes_per_message(login: &str, port: u16) -> u64 {
    let meter = Proxy::start(port);
    let broker = open_with_queue(login, meter.port()).await;
    let source = broker.source("orders").await.unwrap();
    let mut fewest = u64::MAX;
    for _ in 0..10 {
        let before = meter.counts().to_broker;
        broker.publish("orders", "{}").await.unwrap();
        source.ack(receive(&source).await.receipt).await.unwrap();
        fewest = fewest.min(meter.counts().to_broker - before);
    }
    source.close().await.unwrap();
    fewest
}

#[tokio::test]
async fn a_server_that_refuses_scripts_without_a_key_gets_digests() {
    let server = start(&["--user", "shop", "on", ">secret", "+@all", "~*orders*"]).await;
    let host = RedisHost::start(&server, refuse_keyless).await;
    for login in ["", "shop:secret@"] {
        let bytes = bytes_per_message(login, host.port()).await;
        assert!(bytes < 2_500, "{login:?}: {bytes} bytes");
    }
}

#[tokio::test]
async fn a_server_that_refuses_digests_in_its_own_words_gets_the_text_of_scripts() {
    let server = start(&[]).await;
    let host = RedisHost::start(&server, refuse_digests).await;
    assert!(bytes_per_message("", host.port()).await > 2_500);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_messages_of_a_user_who_may_not_send_digests_keep_their_order() {
    let server = start(&["--user", "shop", "on", ">secret", "+@all", "-evalsha", "~*"]).await;
    assert_ordered(&open_with_queue("shop:secret@", server.port()).await).await;
    assert_eq!(calls(&plain(&server).await, "evalsha").await, 0);
}
