//! Errors of SQS, and of gateways in front of it.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use windlass::ErrorKind;
use windlass::clock::{Clock, SystemClock};
use windlass::source::Nack;

use crate::gateway::{Gateway, Rule, error, html};
use crate::plain::Plain;
use crate::support::{receive, until_some};

#[tokio::test]
async fn a_message_that_may_be_stored_is_unconfirmed() {
    let queue = Plain::new("unconfirmed").await;
    let cases = [
        (html(504), html(504)),
        (html(504), error(400, "ThrottlingException")),
        (error(500, "InternalError"), error(403, "AccessDeniedException")),
        (html(200), html(200)),
        ((200, String::new()), html(502)),
    ];
    for ((first, later), stored) in cases.into_iter().zip(1..) {
        let mut first = Some(first);
        let gateway = Gateway::start(move |call| match &*call.action {
            "SendMessage" => match first.take() {
                Some(first) => Rule::Replace(Box::new(|_| first)),
                None => Rule::Reply(later.clone()),
            },
            _ => Rule::Pass,
        });
        let error = gateway.await.broker().publish(&queue.name, "{}").await.unwrap_err();
        assert_eq!((error.kind(), queue.count().await), (ErrorKind::Unconfirmed, stored), "{error:?}");
    }
}

#[tokio::test]
async fn settlements_outlast_two_seconds_of_errors() {
    let cases = [html(502), error(400, "ThrottlingException"), error(403, "RequestThrottled")];
    join_all(cases.map(async |reply| {
        let queue = Plain::new(&format!("busy-{}", reply.0)).await;
        let letters = Plain::new(&format!("{}-dlq", queue.name)).await;
        let mut end = None;
        let gateway = Gateway::start(move |call| {
            let now = SystemClock.now();
            let fails =
                call.action.ends_with("Batch") && now < *end.get_or_insert(now + Duration::from_secs(2));
            if fails { Rule::Reply(reply.clone()) } else { Rule::Pass }
        });
        let source = gateway.await.broker().source(&queue.name).await.unwrap();
        join_all(["a", "b"].map(|body| queue.send(body))).await;
        let (first, second) = (receive(&source).await.receipt, receive(&source).await.receipt);
        tokio::try_join!(source.ack(first), source.nack(second, Nack::dead_letter("test"))).unwrap();
        assert_eq!((queue.count().await, letters.count().await), (0, 1));
    }))
    .await;
}

#[tokio::test]
async fn a_fifo_receive_whose_reply_is_lost_is_repeated() {
    let queue = Plain::new("lost-reply.fifo").await;
    let replies = Arc::new(Mutex::new(HashMap::<String, String>::new()));
    let gateway = Gateway::start(move |call| {
        if call.action != "ReceiveMessage" {
            return Rule::Pass;
        }
        let id = call.input["ReceiveRequestAttemptId"].as_str().map(str::to_owned);
        if let Some(reply) = id.as_ref().and_then(|id| replies.lock().unwrap().get(id).cloned()) {
            return Rule::Reply((200, reply));
        }
        let replies = Arc::clone(&replies);
        Rule::Replace(Box::new(move |reply| {
            let mut replies = replies.lock().unwrap();
            let is_first = replies.is_empty();
            replies.insert(id.unwrap_or_default(), reply.to_string());
            if is_first { html(504) } else { (200, reply.to_string()) }
        }))
    });
    let broker = gateway.await.broker();
    let source = broker.source(&queue.name).await.unwrap();
    for body in ["first", "second"] {
        broker.publish(&queue.name, body).await.unwrap();
        let delivery = until_some("a message arrives", async || source.receive().await.ok()).await;
        assert_eq!((&**delivery.message.body(), delivery.message.attempt()), (body.as_bytes(), 1));
        source.ack(delivery.receipt).await.unwrap();
    }
}

#[tokio::test]
async fn each_error_has_its_kind_and_names_no_user() {
    use ErrorKind::{Invalid, Other, Refused, Timeout, Unauthorized, Unsupported};
    let cases = [
        (error(400, "ExpiredToken"), Unauthorized, true, "renew"),
        (error(400, "RequestExpired"), Unauthorized, true, "clock"),
        (error(403, "MissingAuthenticationToken"), Unauthorized, false, "has failed"),
        (error(403, "InvalidSecurity"), Unauthorized, false, "has failed"),
        (error(403, "AccessDenied"), Refused, true, "permissions"),
        (error(400, "KMS.AccessDeniedException"), Refused, true, "kms:Decrypt"),
        (error(400, "KmsNotFound"), Refused, true, "KMS key"),
        (error(400, "KMS.ThrottlingException"), Refused, true, "Throttling"),
        (error(403, "OverLimit"), Refused, true, "OverLimit"),
        (error(404, "InvalidAddress"), Invalid, false, "InvalidAddress"),
        (error(400, "ValidationError"), Invalid, false, "ValidationError"),
        (error(400, "AWS.SimpleQueueService.UnsupportedOperation"), Unsupported, false, "has failed"),
        (error(500, "Unheard"), Other, true, "Unheard"),
        (html(407), Unauthorized, false, "407"),
        (html(413), Invalid, false, "413"),
        (html(429), Refused, true, "429"),
        (html(504), Timeout, true, "504"),
    ];
    join_all(cases.map(async |(reply, kind, is_transient, expected)| {
        let gateway = Gateway::start(move |_| Rule::Reply(reply.clone())).await;
        let error = gateway.broker().stats("orders").await.unwrap_err();
        let text = format!("{error:?}");
        assert_eq!((error.kind(), error.is_transient()), (kind, is_transient), "{text}");
        assert!(text.contains(expected) && !text.contains("alice") && !text.contains("session"), "{text}");
    }))
    .await;
}
