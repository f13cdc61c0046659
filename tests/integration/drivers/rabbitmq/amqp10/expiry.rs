//! The deadline of a message passes through RabbitMQ, with both drivers.

use std::time::Duration;

use futures::TryStreamExt;
use lapin::BasicProperties;
use windlass::Message;
use windlass::clock::{Clock, SystemClock};
use windlass::dead_letters::DeadLetters;
use windlass::source::{DeadLetter, Nack};

use crate::foreign::{Foreign, table, text};
use crate::shared::brokers;
use crate::support::{bounded, receive, until};

const MINUTE: Duration = Duration::from_secs(60);

#[tokio::test]
async fn a_stored_deadline_and_one_from_the_first_receipt_outlast_a_retry_and_a_redrive() {
    let (foreign, _) = Foreign::connect().await;
    for (driver, broker) in brokers().await.into_iter().enumerate() {
        let queue = &format!("deadline-{driver}");
        broker.create_queue(queue).await.unwrap();
        let source = broker.source(queue).await.unwrap();
        for is_stored in [true, false] {
            let earliest = SystemClock.wall() + 10 * MINUTE - Duration::from_millis(1);
            match is_stored {
                true => broker.publish(queue, Message::new("").with_expiration(10 * MINUTE)).await.unwrap(),
                false => {
                    foreign
                        .publish_to("", queue, BasicProperties::default().with_expiration("600000".into()))
                        .await
                }
            }
            let first = receive(&source).await;
            let deadline = first.message.expires_at().unwrap();
            assert!((earliest..=SystemClock.wall() + 10 * MINUTE).contains(&deadline));
            source.nack(first.receipt, Nack::retry_after(Duration::from_millis(500), "busy")).await.unwrap();
            let retry = receive(&source).await;
            assert_eq!((retry.message.attempt(), retry.message.expires_at()), (2, Some(deadline)));

            source.nack(retry.receipt, Nack::dead_letter("terminal")).await.unwrap();
            let letters = DeadLetters::new(&broker, queue);
            until("it is redriven", async || letters.redrive().await.unwrap().done == 1).await;
            let copy = receive(&source).await;
            assert_eq!(copy.message.expires_at(), Some(deadline), "{queue}, {is_stored}");
            source.ack(copy.receipt).await.unwrap();

            broker.publish(queue, first.message).await.unwrap();
            let again = receive(&source).await;
            assert_eq!(again.message.expires_at(), None);
            source.ack(again.receipt).await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_loop_skips_an_expired_message_until_a_redrive_includes_it() {
    let (foreign, _) = Foreign::connect().await;
    for (driver, broker) in brokers().await.into_iter().enumerate() {
        let queue = &format!("overdue-{driver}");
        broker.create_queue(queue).await.unwrap();
        // Version 0.2 stores its retry of a new publisher's message like this.
        let headers = table(&[("windlass-expires-at", 1_000.into()), ("windlass-expiration", text("2000"))]);
        foreign
            .publish_to(
                "",
                queue,
                BasicProperties::default().with_message_id("late".into()).with_headers(headers),
            )
            .await;
        broker.publish(queue, Message::new("").with_id("lasting")).await.unwrap();
        let mut deliveries = broker.source(queue).await.unwrap().deliveries();
        let mut next = async || bounded("a message arrives", deliveries.try_next()).await.unwrap().unwrap();
        let lasting = next().await;
        assert_eq!(lasting.message().id(), "lasting");
        lasting.ack().await.unwrap();

        let letters = DeadLetters::new(&broker, queue);
        until("it is counted", async || letters.redrive().await.unwrap().expired == 1).await;
        assert_eq!(DeadLetter::of(&letters.list().await.unwrap()[0]).unwrap().cause.code(), "expired");
        assert_eq!(letters.include_expired().redrive().await.unwrap().done, 1);
        let late = next().await;
        assert_eq!((late.message().id(), late.message().expires_at()), ("late", None));
    }
}

#[tokio::test]
async fn an_expiration_that_serves_as_a_timer_is_no_deadline_behind_the_dead_letter_exchange() {
    let (foreign, _) = Foreign::connect().await;
    for (driver, broker) in brokers().await.into_iter().enumerate() {
        let (timer, queue) = (&format!("timer-{driver}"), &format!("timed-{driver}"));
        broker.create_queue(queue).await.unwrap();
        foreign
            .quorum(
                timer,
                &[("x-dead-letter-exchange", text("")), ("x-dead-letter-routing-key", text(queue))],
            )
            .await;
        broker.publish(timer, Message::new("").with_expiration(Duration::from_millis(1))).await.unwrap();
        assert_eq!(receive(&broker.source(queue).await.unwrap()).await.message.expires_at(), None);
    }
}
