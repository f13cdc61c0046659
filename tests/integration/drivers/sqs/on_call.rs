//! Repairs on SQS, whose counts lag by up to a minute.

use serde_json::{Value, json};
use windlass::dead_letters::{DeadLetters, Edit};
use windlass::live::Plan;
use windlass::overview::Count;
use windlass::source::{Body, Nack, SourceOptions};
use windlass::transfer::Transfer;
use windlass::{Broker, Message};

use crate::gateway::{Gateway, Rule, error, html};
use crate::native::ENVELOPE;
use crate::support::receive;
use crate::{broker, dead_letter_next, new_queue, shared_server};

/// Returns a broker that counts at most this many ready messages.
async fn lagging(most: u64) -> Broker {
    let gateway = Gateway::start(move |call| match &*call.action {
        "GetQueueAttributes" => Rule::edit(move |reply| {
            let count = &mut reply["Attributes"]["ApproximateNumberOfMessages"];
            *count = json!(count.as_str().unwrap().parse::<u64>().unwrap().min(most).to_string());
        }),
        _ => Rule::Pass,
    });
    gateway.await.broker()
}

async fn filled(count: usize) -> (Broker, String) {
    let broker = broker(shared_server().await);
    let queue = new_queue(&broker, "on-call").await;
    for _ in 0..count {
        broker.publish(&queue, "{}").await.unwrap();
    }
    (broker, queue)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_goes_beyond_the_count_and_takes_no_message_twice() {
    let (broker, queue) = filled(30).await;
    let source = broker.source(&queue).await.unwrap();
    let fail_all = async || {
        for _ in 0..30 {
            source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
        }
    };
    fail_all().await;
    let letters = DeadLetters::new(&lagging(12).await, &queue);
    let (summary, ()) = tokio::join!(letters.redrive(), fail_all());
    let summary = summary.unwrap();
    assert_eq!((summary.done, summary.total(), summary.ended_early), (30, Count::Exact(30), false));
    assert_eq!(DeadLetters::new(&lagging(0).await, &queue).all().purge().await.unwrap().done, 30);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_count_of_0_ends_neither_a_move_nor_the_emptying() {
    let (broker, queue) = filled(30).await;
    let other = new_queue(&broker, "on-call").await;
    let late = lagging(0).await;
    assert_eq!(Transfer::new(&late, &queue, &late, &other).run().await.unwrap().moved, 30);
    let plan = Plan::empty_queue(&late, &other, &SourceOptions::default()).await.unwrap();
    assert_eq!(plan.total(), Count::Approximate(0));
    plan.run().await.unwrap();
    assert_eq!(broker.stats(&other).await.unwrap().ready, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_succeeds_after_a_lost_reply_and_after_that_of_another_operator() {
    let in_progress = || Rule::Reply(error(403, "PurgeQueueInProgress"));
    for rules in [[Rule::Replace(Box::new(|_| html(502))), in_progress()], [in_progress(), Rule::Pass]] {
        let (broker, queue) = filled(1).await;
        let mut rules = rules.into_iter();
        let gateway =
            Gateway::start(
                move |call| if call.action == "PurgeQueue" { rules.next().unwrap() } else { Rule::Pass },
            )
            .await;
        Plan::empty_queue(&gateway.broker(), &queue, &SourceOptions::default())
            .await
            .unwrap()
            .run()
            .await
            .unwrap();
        assert_eq!(broker.stats(&queue).await.unwrap().ready, 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_that_sqs_would_refuse_gets_a_group_and_keeps_its_header() {
    let (broker, queue) = filled(0).await;
    let gateway = Gateway::start(|_| Rule::Pass).await;
    for tenant in ["Acme GmbH", "Acme GmbH", "Acme AG"] {
        gateway
            .broker()
            .publish(&queue, Message::new("{}").with_header("MessageGroupId", tenant))
            .await
            .unwrap();
    }
    let single = gateway.calls("SendMessage").into_iter().map(|call| call.input);
    let batched =
        gateway.calls("SendMessageBatch").into_iter().map(|mut call| call.input["Entries"][0].take());
    let groups =
        Vec::from_iter(single.chain(batched).map(|sent| sent["MessageGroupId"].as_str().unwrap().to_owned()));
    assert!(groups[0] == groups[1] && groups[1] != groups[2] && !groups[0].contains(' '), "{groups:?}");
    let message = receive(&broker.source(&queue).await.unwrap()).await.message;
    assert!(message.headers().get("MessageGroupId").unwrap().as_str().unwrap().starts_with("Acme "));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edited_dead_letter_keeps_its_envelope() {
    let event = r#"{"id": "7", "detail-type": "paid", "source": "shop", "detail": {}}"#;
    for (sent, body, field, edited) in
        [(ENVELOPE, Body::Sns, "Message", json!("[7]")), (event, Body::EventBridge, "detail", json!([7]))]
    {
        let (broker, queue) = filled(0).await;
        broker.publish(&queue, sent).await.unwrap();
        let options = SourceOptions::default().with_body(body);
        dead_letter_next(broker.source_with(&queue, &options).await).await;
        let letters = DeadLetters::new(&broker, &queue).options(options).limit(1);
        letters.all().edit(Edit::default().with_body("[7]")).redrive().await.unwrap();

        let mut expected: Value = serde_json::from_str(sent).unwrap();
        expected[field] = edited;
        let stored = receive(&broker.source(&queue).await.unwrap()).await.message;
        assert_eq!(serde_json::from_slice::<Value>(stored.body()).unwrap(), expected);
    }
}
