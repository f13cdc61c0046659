//! Queues, credentials and servers that fail while a consumer runs.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use futures::future::join_all;
use serde_json::{Value, json};
use windlass::clock::{Clock, SystemClock, within};
use windlass::codec::Raw;
use windlass::source::{DeadLetter, Nack};
use windlass::{Broker, ConsumerHandle, Context, ErrorKind, HandlerError, Message, QueueConsumer};

use crate::gateway::{Gateway, Rule};
use crate::plain::Plain;
use crate::support::{Direction, Logs, Proxy, bounded, log_to, receive, serve, until};
use crate::{broker, new_queue, shared_server, url};

/// Starts a consumer whose handler counts its calls and returns an error for the body `poison`.
async fn count(broker: &Broker, queue: &str) -> (ConsumerHandle, Arc<AtomicU32>) {
    let calls = Arc::new(AtomicU32::new(0));
    let count = Arc::clone(&calls);
    let handle = move |body: Bytes, _: Context| {
        count.fetch_add(1, Ordering::Relaxed);
        let result = if body == "poison" { Err(HandlerError::terminal("poison")) } else { Ok(()) };
        std::future::ready(result)
    };
    let source = broker.source(queue).await.unwrap();
    (QueueConsumer::with_codec(source, Raw, handle).start().unwrap(), calls)
}

#[tokio::test]
async fn a_refused_dead_letter_is_kept_and_moved_without_another_call() {
    let broker = broker(shared_server().await);
    let queue = new_queue(&broker, "refused").await;
    let letters = format!("{queue}.dlq");
    let (consumer, calls) = count(&broker, &queue).await;
    broker.delete_queue(&letters).await.unwrap();
    broker.publish(&queue, Message::new("poison").with_id("a")).await.unwrap();
    until("the message waits", async || broker.stats(&queue).await.unwrap().delayed == Some(1)).await;
    broker.create_queue(&queue).await.unwrap();
    until("the message is moved", async || broker.stats(&letters).await.unwrap().ready == 1).await;
    consumer.stop().await;
    assert_eq!(calls.load(Ordering::Relaxed), 1);
    let letter = broker.browse(&letters, 1).await.unwrap().remove(0);
    assert_eq!((letter.id(), DeadLetter::of(&letter).unwrap().cause.code()), ("a", "terminal"));
}

#[tokio::test]
async fn an_unreachable_server_is_reported() {
    let port = shared_server().await;
    let (direct, proxy) = (broker(port), Proxy::start(port));
    let known = new_queue(&direct, "unreachable").await;
    let broker = windlass::open(&url(proxy.port(), "publish_timeout_ms=1500")).await.unwrap();
    broker.publish(&known, "{}").await.unwrap();
    proxy.refuse(true).await;
    proxy.cut().await;
    // The first try can use the old connection, and then its outcome is unknown.
    broker.stats(&known).await.unwrap_err();
    for result in join_all([&known, "another"].map(|queue| broker.publish(queue, "{}"))).await {
        let error = result.unwrap_err();
        assert_eq!((error.kind(), error.is_transient()), (ErrorKind::Disconnected, true));
        assert!(windlass::error::Chain(&error).to_string().contains("refused"), "{error:?}");
    }
}

#[tokio::test]
async fn a_source_waits_for_an_endpoint_that_starts_late() {
    let (port, logs) = (shared_server().await, Logs::default());
    let (queue, proxy) = (new_queue(&broker(port), "late").await, Proxy::start(port));
    proxy.refuse(true).await;
    let (_guard, broker) = (log_to(logs.clone()), broker(proxy.port()));
    let started = async {
        until("the wait is logged", async || logs.count("cannot connect") > 0).await;
        proxy.refuse(false).await;
        Ok(())
    };
    tokio::try_join!(broker.source(&queue), started).unwrap();
}

/// SQS counts the 12 hours from the start of the receive, and refuses a longer time.
#[tokio::test]
async fn a_retry_after_more_than_12_hours_gets_the_longest_delay() {
    let (queue, mut requested_at) = (Plain::new("half-a-day").await, SystemClock.now());
    let totals = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&totals);
    let gateway = Gateway::start(move |call| {
        if call.action == "ReceiveMessage" {
            requested_at = SystemClock.now();
        } else if let Some(timeout) = call.input["Entries"][0]["VisibilityTimeout"].as_f64() {
            seen.lock().unwrap().push(timeout + (SystemClock.now() - requested_at).as_secs_f64());
        }
        Rule::Pass
    });
    let source = gateway.await.broker().source(&queue.name).await.unwrap();
    // The message arrives while a long poll waits.
    queue.message("{}").delay_seconds(5).send().await.unwrap();
    let nack = Nack::retry_after(Duration::from_secs(86_400), "test");
    source.nack(receive(&source).await.receipt, nack).await.unwrap();
    let total = totals.lock().unwrap()[0];
    assert!((43_100.0..43_200.0).contains(&total), "{total}");
}

#[tokio::test]
async fn browsing_ends_when_the_server_does_not_answer() {
    let port = shared_server().await;
    let (proxy, queue) = (Proxy::start(port), new_queue(&broker(port), "silent").await);
    let broker = broker(proxy.port());
    assert!(broker.browse(&queue, 1).await.unwrap().is_empty());
    proxy.stall(Direction::ToClient, true);
    let browsed = within(&SystemClock, Duration::from_secs(60), broker.browse(&queue, 1)).await;
    assert_eq!(browsed.expect("an error within 60 s").unwrap_err().kind(), ErrorKind::Timeout);
}

fn broker_at(url: &str) -> Broker {
    broker(url.rsplit_once(':').unwrap().1.parse().unwrap())
}

/// The local servers accept all credentials, so this one answers as SQS does.
#[tokio::test]
async fn wrong_credentials_are_reported() {
    let answer = |error: &str| {
        let text =
            format!(r#"{{"__type": "com.amazon.coral.service#{error}", "message": "the token is invalid"}}"#);
        Router::new().fallback(async move || {
            (StatusCode::FORBIDDEN, [("content-type", "application/x-amz-json-1.0")], text)
        })
    };
    for (error, kind) in [
        ("UnrecognizedClientException", ErrorKind::Unauthorized),
        ("InvalidSignatureException", ErrorKind::Unauthorized),
        ("AccessDeniedException", ErrorKind::Refused),
        ("ExpiredTokenException", ErrorKind::Unauthorized),
    ] {
        let broker = broker_at(&serve(answer(error)).await);
        let found = bounded("an answer", broker.source("orders")).await.err().unwrap();
        assert_eq!(found.kind(), kind, "{error}");
        assert!(found.to_string().contains("the token is invalid"), "{found}");
    }
}

#[tokio::test]
async fn credentials_that_are_refused_for_a_while_do_not_end_a_consumer() {
    let is_refused = Arc::new(AtomicBool::new(true));
    let answer = move |headers: HeaderMap| {
        let (status, text) = match headers["x-amz-target"].to_str().unwrap() {
            "AmazonSQS.GetQueueUrl" => (StatusCode::OK, r#"{"QueueUrl": "http://localhost/0/orders"}"#),
            "AmazonSQS.ReceiveMessage" if is_refused.swap(false, Ordering::Relaxed) => (
                StatusCode::FORBIDDEN,
                r#"{"__type": "com.amazon.coral.service#UnrecognizedClientException"}"#,
            ),
            "AmazonSQS.ReceiveMessage" => {
                (StatusCode::OK, r#"{"Messages": [{"MessageId": "a", "ReceiptHandle": "b", "Body": "{}"}]}"#)
            }
            _ => (StatusCode::OK, "{}"),
        };
        std::future::ready((status, [("content-type", "application/x-amz-json-1.0")], text))
    };
    let broker = broker_at(&serve(Router::new().fallback(answer)).await);
    let (consumer, calls) = count(&broker, "orders").await;
    until("a message is handled", async || calls.load(Ordering::Relaxed) > 0).await;
    consumer.stop().await;
}

/// SQS does not define the order of two changes in one request.
#[tokio::test]
async fn extending_a_lease_does_not_change_the_delay_of_a_retry() {
    let (received, changes) = (Arc::new(AtomicU32::new(0)), Arc::new(Mutex::new(Vec::new())));
    let seen = Arc::clone(&changes);
    let answer = move |headers: HeaderMap, body: Bytes| {
        let text = match headers["x-amz-target"].to_str().unwrap() {
            "AmazonSQS.GetQueueUrl" => json!({ "QueueUrl": "http://localhost/0/orders" }),
            "AmazonSQS.ReceiveMessage" => {
                let receipt = received.fetch_add(1, Ordering::Relaxed).to_string();
                json!({ "Messages": [{ "MessageId": receipt, "ReceiptHandle": receipt, "Body": "{}" }] })
            }
            "AmazonSQS.ChangeMessageVisibilityBatch" => {
                let request: Value = serde_json::from_slice(&body).unwrap();
                for entry in request["Entries"].as_array().unwrap() {
                    let change = (entry["ReceiptHandle"].clone(), entry["VisibilityTimeout"].clone());
                    seen.lock().unwrap().push(change);
                }
                json!({})
            }
            _ => json!({}),
        };
        std::future::ready(([("content-type", "application/x-amz-json-1.0")], text.to_string()))
    };
    let broker = broker_at(&serve(Router::new().fallback(answer)).await);
    let source = broker.source("orders").await.unwrap();
    let (first, second) = (receive(&source).await, receive(&source).await);
    let settled = [
        // The others wait for this request, and are sent together.
        source.extend(&first.receipt),
        source.extend(&second.receipt),
        source.nack(second.receipt, Nack::retry_after(Duration::from_secs(60), "test")),
    ];
    for settled in bounded("all are settled", join_all(settled)).await {
        settled.unwrap();
    }
    let changes = changes.lock().unwrap();
    let timeouts: Vec<_> =
        changes.iter().filter(|(receipt, _)| receipt == "1").map(|(_, timeout)| timeout).collect();
    assert_eq!(timeouts, [60]);
}

#[tokio::test]
async fn an_ack_waits_until_sqs_is_reachable_again() {
    let port = shared_server().await;
    let (queue, proxy) = (new_queue(&broker(port), "outage").await, Proxy::start(port));
    let broker = broker(proxy.port());
    broker.publish(&queue, "{}").await.unwrap();
    let source = broker.source(&queue).await.unwrap();
    let delivery = receive(&source).await;
    proxy.refuse(true).await;
    proxy.cut().await;
    let mut acked = std::pin::pin!(source.ack(delivery.receipt));
    assert!(within(&SystemClock, Duration::from_secs(1), &mut acked).await.is_none());
    proxy.refuse(false).await;
    bounded("the ack", acked).await.unwrap();
}

#[tokio::test]
async fn an_ack_that_sqs_could_not_carry_out_is_repeated() {
    let deletes = Arc::new(AtomicU32::new(0));
    let count = Arc::clone(&deletes);
    let answer = move |headers: HeaderMap| {
        let text = match headers["x-amz-target"].to_str().unwrap() {
            "AmazonSQS.GetQueueUrl" => json!({ "QueueUrl": "http://localhost/0/orders" }),
            "AmazonSQS.ReceiveMessage" => {
                json!({ "Messages": [{ "MessageId": "a", "ReceiptHandle": "b", "Body": "{}" }] })
            }
            "AmazonSQS.DeleteMessageBatch" if count.fetch_add(1, Ordering::Relaxed) == 0 => json!({
                "Successful": [], "Failed": [{ "Id": "0", "SenderFault": false, "Code": "InternalError" }]
            }),
            _ => json!({}),
        };
        std::future::ready(([("content-type", "application/x-amz-json-1.0")], text.to_string()))
    };
    let broker = broker_at(&serve(Router::new().fallback(answer)).await);
    let source = broker.source("orders").await.unwrap();
    let delivery = receive(&source).await;
    bounded("the ack", source.ack(delivery.receipt)).await.unwrap();
    assert_eq!(deletes.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn a_lease_ends_at_most_12_hours_after_the_delivery() {
    let timeout = Arc::new(AtomicU32::new(0));
    let seen = Arc::clone(&timeout);
    let answer = move |headers: HeaderMap, body: Bytes| {
        let text = match headers["x-amz-target"].to_str().unwrap() {
            "AmazonSQS.GetQueueUrl" => json!({ "QueueUrl": "http://localhost/0/orders" }),
            "AmazonSQS.ReceiveMessage" => {
                json!({ "Messages": [{ "MessageId": "a", "ReceiptHandle": "b", "Body": "{}" }] })
            }
            "AmazonSQS.ChangeMessageVisibilityBatch" => {
                let request: Value = serde_json::from_slice(&body).unwrap();
                let changed = request["Entries"][0]["VisibilityTimeout"].as_u64().unwrap();
                seen.store(changed as u32, Ordering::Relaxed);
                json!({})
            }
            _ => json!({}),
        };
        std::future::ready(([("content-type", "application/x-amz-json-1.0")], text.to_string()))
    };
    let url = serve(Router::new().fallback(answer)).await;
    let config = crate::config(url.rsplit_once(':').unwrap().1.parse().unwrap());
    let settings = windlass::sqs::Sqs::new(config).visibility_timeout(Duration::from_secs(43_200));
    let source = settings.broker().unwrap().source("orders").await.unwrap();
    let delivery = receive(&source).await;
    bounded("the renewal", source.extend(&delivery.receipt)).await.unwrap();
    assert!((1..43_200).contains(&timeout.load(Ordering::Relaxed)));
}
