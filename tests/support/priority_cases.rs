//! Tests of priorities for every broker that has them. [`priority_tests`] and [`keyed_priority_tests`] run them.
//!
//! Those use only 5, 9 and no priority, which all of these brokers put in the same order. A broker sorts only what no source
//! has prefetched, so each case fills its queue before it opens the source that checks the order.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::future::ready;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::try_join_all;
use tokio::sync::watch;
use windlass::codec::Raw;
use windlass::dead_letters::DeadLetters;
use windlass::json_lines::{self, Import};
use windlass::outbox::{Outbox, relay};
use windlass::source::{Nack, Prefetch, SourceOptions};
use windlass::transfer::Transfer;
use windlass::{Broker, ConsumerHandle, Context, HandlerError, Message, QueueConsumer};

use super::keyed_cases::{Trial, keyed};
use super::wait::{bounded, receive, until, until_some};

/// Creates a test for each of these [`cases`](super::cases::cases). The expression is a future that returns a broker.
#[macro_export]
macro_rules! priority_tests {
    ($broker:expr $(; $($exceptions:tt)*)?) => {
        $crate::support::cases::cases! {
            priority_cases,
            tokio::test,
            [
                higher_priorities_go_first_and_equal_ones_keep_their_order: $broker,
                a_retry_keeps_its_priority: $broker,
                a_postponed_message_keeps_its_priority: $broker,
                a_requeued_message_keeps_its_priority: $broker,
                a_delayed_message_has_its_priority_once_it_is_due: $broker,
                a_dead_letter_keeps_its_priority_for_the_redrive: $broker,
                a_move_takes_each_message_once_with_its_priority: $broker,
                an_import_restores_the_priorities_of_an_export: $broker,
                an_outbox_passes_the_priority_on_without_sorting_by_it: $broker,
            ]
            $($($exceptions)*)?
        }
    };
}
pub use priority_tests;

/// Like [`priority_tests`], for a broker that stores keyed queues. Give it a module of its own.
#[macro_export]
macro_rules! keyed_priority_tests {
    ($broker:expr) => {
        $crate::support::cases::cases! {
            priority_cases,
            tokio::test,
            [
                a_priority_chooses_among_keys_and_never_reorders_one: $broker,
                a_message_has_its_priority_once_its_key_is_free: $broker,
                an_urgent_message_waits_for_the_retry_of_its_key: $broker,
                a_conversion_keeps_the_priorities: $broker,
            ]
        }
    };
}
pub use keyed_priority_tests;

const MOMENT: Duration = Duration::from_millis(100);

/// The id and the priority of a message.
pub type Job<'a> = (&'a str, Option<u8>);

const MIXED: [Job<'static>; 6] =
    [("a1", None), ("b1", Some(5)), ("c1", Some(9)), ("d1", None), ("e1", Some(9)), ("f1", Some(5))];

const SORTED: [Job<'static>; 6] =
    [("c1", Some(9)), ("e1", Some(9)), ("b1", Some(5)), ("f1", Some(5)), ("a1", None), ("d1", None)];

/// A queue without a source.
pub struct Backlog<'a> {
    pub broker: &'a Broker,
    pub queue: String,
    is_keyed: bool,
}

impl<'a> Backlog<'a> {
    pub async fn new(broker: &'a Broker) -> Self {
        let queue = format!("sorted-{}", Message::new("").id());
        broker.create_queue(&queue).await.unwrap();
        Self { broker, queue, is_keyed: false }
    }

    /// Creates a keyed queue with a limit of 1. The id of a message is its key and then one digit.
    pub async fn keyed(broker: &'a Broker) -> Self {
        let queue = format!("sorted-{}", Message::new("").id());
        broker.create_keyed_queue(&queue, 1).await.unwrap();
        Self { broker, queue, is_keyed: true }
    }

    pub fn message(&self, (id, priority): Job<'_>) -> Message {
        let message = if self.is_keyed { keyed(id) } else { Message::new("null").with_id(id) };
        priority.into_iter().fold(message, Message::with_priority)
    }

    pub async fn publish(&self, jobs: &[Job<'_>]) {
        for job in jobs {
            self.broker.publish(&self.queue, self.message(*job)).await.unwrap();
        }
    }

    pub async fn until_ready(&self, count: usize) {
        let is_ready = async || self.broker.stats(&self.queue).await.unwrap().ready == count as u64;
        until(&format!("{count} messages are ready"), is_ready).await;
    }

    /// Waits until these are all ready, and acks them. They must arrive in this order.
    pub async fn drain(&self, jobs: &[Job<'_>]) {
        self.until_ready(jobs.len()).await;
        let source = self.broker.source(&self.queue).await.unwrap();
        source.set_prefetch(Prefetch::default().with_ordered(true));
        let mut messages = Vec::new();
        for _ in jobs {
            let delivery = receive(&source).await;
            source.ack(delivery.receipt).await.unwrap();
            messages.push(delivery.message);
        }
        source.close().await.unwrap();
        assert_eq!(jobs_of(&messages), jobs);
    }

    /// Receives a job from the empty queue, and nacks it after the `others` have arrived.
    pub async fn nack_behind(&self, job: Job<'_>, others: &[Job<'_>], nack: Nack) {
        self.publish(&[job]).await;
        let source = self.broker.source(&self.queue).await.unwrap();
        let delivery = receive(&source).await;
        source.release().await.unwrap();
        self.publish(others).await;
        source.nack(delivery.receipt, nack).await.unwrap();
        source.close().await.unwrap();
    }

    /// Lets 8 workers handle 3,000 jobs that return at once, and then jobs of 200 ms, of which 40 start in a second.
    ///
    /// Returns when `slow` of those have started, with the numbers of slow and of urgent jobs that have started.
    async fn slow_down(&self, slow: usize) -> (ConsumerHandle, watch::Receiver<(usize, usize)>) {
        let publish = |body: &'static str| self.broker.publish(&self.queue, body);
        for body in ["0", "200"] {
            for _ in 0..6 {
                try_join_all((0..500).map(|_| publish(body))).await.unwrap();
            }
        }
        let (counts, mut started) = watch::channel((0, 0));
        let work = move |millis: Option<u64>, context: Context| {
            let (is_slow, is_urgent) = (millis == Some(200), context.message().id() == "urgent");
            counts.send_modify(|(slow, urgent)| {
                *slow += usize::from(is_slow);
                *urgent += usize::from(is_urgent);
            });
            async move {
                if is_slow || is_urgent {
                    context.clock().sleep(Duration::from_millis(200)).await;
                }
                Ok::<_, HandlerError>(())
            }
        };
        let source = self.broker.source(&self.queue).await.unwrap();
        let consumer = QueueConsumer::new(source, work).max_concurrent(8).start().unwrap();
        bounded("the jobs are slow", started.wait_for(|counts| counts.0 >= slow)).await.unwrap();
        (consumer, started)
    }

    /// Checks that the consumer holds few messages 15 s after its jobs have become [slow](Self::slow_down).
    pub async fn assert_surplus_returns(&self) {
        let (consumer, started) = self.slow_down(600).await;
        let ready = self.broker.stats(&self.queue).await.unwrap().ready as usize;
        let held = 3_000_usize.saturating_sub(ready + started.borrow().0);
        assert!(held <= 80, "{held}");
        consumer.stop().await;
    }

    /// Publishes `urgent` jobs after `slow` [slow ones](Self::slow_down). Returns the number of others that then start before
    /// the last urgent one.
    pub async fn jobs_before_urgent_ones(&self, slow: usize, urgent: usize) -> usize {
        let (consumer, mut started) = self.slow_down(slow).await;
        let publish = |_| self.broker.publish(&self.queue, self.message(("urgent", Some(9))));
        try_join_all((0..urgent).map(publish)).await.unwrap();
        let before = started.borrow().0;
        let all = bounded("the urgent jobs start", started.wait_for(|counts| counts.1 >= urgent));
        let first = all.await.unwrap().0 - before;
        consumer.stop().await;
        first
    }

    /// Makes these jobs dead letters in their order, and returns the list of those.
    pub async fn dead_letter(&self, jobs: &[Job<'_>]) -> Vec<Message> {
        let source = self.broker.source(&self.queue).await.unwrap();
        for job in jobs {
            self.publish(&[*job]).await;
            source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
        }
        source.close().await.unwrap();
        let letters = DeadLetters::new(self.broker, &self.queue);
        until_some("all dead letters are listed", async || {
            Some(letters.list().await.unwrap()).filter(|letters| letters.len() == jobs.len())
        })
        .await
    }
}

pub fn jobs_of(messages: &[Message]) -> Vec<Job<'_>> {
    messages.iter().map(|message| (message.id(), message.priority())).collect()
}

pub async fn higher_priorities_go_first_and_equal_ones_keep_their_order(broker: &Broker) {
    let backlog = Backlog::new(broker).await;
    backlog.publish(&MIXED).await;
    backlog.drain(&SORTED).await;
}

async fn returns_between_the_others(broker: &Broker, nack: Nack) {
    let backlog = Backlog::new(broker).await;
    backlog.nack_behind(("again", Some(5)), &[("plain", None), ("urgent", Some(9))], nack).await;
    backlog.drain(&[("urgent", Some(9)), ("again", Some(5)), ("plain", None)]).await;
}

pub async fn a_retry_keeps_its_priority(broker: &Broker) {
    returns_between_the_others(broker, Nack::retry("test")).await;
    returns_between_the_others(broker, Nack::retry_after(MOMENT, "test")).await;
}

pub async fn a_postponed_message_keeps_its_priority(broker: &Broker) {
    returns_between_the_others(broker, Nack::requeue_after(MOMENT, "test")).await;
}

/// A quorum queue puts a requeued message before all others, so none of those is more urgent here.
pub async fn a_requeued_message_keeps_its_priority(broker: &Broker) {
    let backlog = Backlog::new(broker).await;
    let others = [("plain", None), ("soon", Some(5))];
    backlog.nack_behind(("again", Some(9)), &others, Nack::requeue_now("test")).await;
    backlog.drain(&[("again", Some(9)), ("soon", Some(5)), ("plain", None)]).await;
}

pub async fn a_delayed_message_has_its_priority_once_it_is_due(broker: &Broker) {
    let backlog = Backlog::new(broker).await;
    backlog.publish(&[("plain", None), ("urgent", Some(9))]).await;
    for (job, delay) in [(("tomorrow", Some(9)), Duration::from_hours(24)), (("due", Some(5)), MOMENT)] {
        broker.publish_after(&backlog.queue, backlog.message(job), delay).await.unwrap();
    }
    backlog.drain(&[("urgent", Some(9)), ("due", Some(5)), ("plain", None)]).await;
}

pub async fn a_dead_letter_keeps_its_priority_for_the_redrive(broker: &Broker) {
    let backlog = Backlog::new(broker).await;
    let letters = backlog.dead_letter(&MIXED).await;
    let mut listed = jobs_of(&letters);
    listed.sort_unstable();
    assert_eq!(listed, MIXED);
    assert_eq!(DeadLetters::new(broker, &backlog.queue).redrive().await.unwrap().done, 6);
    backlog.drain(&SORTED).await;
}

pub async fn a_move_takes_each_message_once_with_its_priority(broker: &Broker) {
    let (from, to) = (Backlog::new(broker).await, Backlog::new(broker).await);
    to.publish(&MIXED[..2]).await;
    from.publish(&MIXED[2..]).await;
    from.until_ready(4).await;
    assert_eq!(Transfer::new(broker, &from.queue, broker, &to.queue).run().await.unwrap().moved, 4);
    from.until_ready(0).await;
    to.drain(&SORTED).await;
}

pub async fn an_import_restores_the_priorities_of_an_export(broker: &Broker) {
    let (from, to) = (Backlog::new(broker).await, Backlog::new(broker).await);
    let file = Vec::from_iter(from.dead_letter(&MIXED).await.iter().map(json_lines::write)).join("\n");
    assert_eq!(Import::new(broker, &to.queue).run(file.as_bytes()).await.unwrap().published, 6);
    to.drain(&SORTED).await;
}

pub async fn an_outbox_passes_the_priority_on_without_sorting_by_it(broker: &Broker) {
    let (outbox, to) = (Backlog::new(broker).await, Backlog::new(broker).await);
    let store = async || {
        for job in MIXED {
            let row = Outbox::new("outbox").row(to.queue.as_str(), to.message(job)).unwrap();
            broker.publish(&outbox.queue, row.message().clone()).await.unwrap();
        }
    };
    store().await;
    outbox.drain(&MIXED).await;

    store().await;
    let source = broker.source(&outbox.queue).await.unwrap();
    let relay = relay(source, broker.clone()).max_concurrent(1).start().unwrap();
    until("the relay has sent each message", async || relay.stats().acked == 6).await;
    relay.stop().await;
    to.drain(&SORTED).await;
}

/// Receives as many messages as there are `ids`, which must be their order, and leaves them in flight.
async fn expect_in_order(trial: &Trial<'_>, ids: &[&str]) {
    for id in ids {
        assert_eq!(receive(&trial.source).await.message.id(), *id, "in {ids:?}");
    }
}

pub async fn a_priority_chooses_among_keys_and_never_reorders_one(broker: &Broker) {
    let backlog = Backlog::keyed(broker).await;
    backlog.publish(&[("a1", None), ("a2", Some(9)), ("b1", Some(5)), ("c1", Some(9)), ("d1", None)]).await;
    let trial = Trial::open(broker, &backlog.queue).await;
    expect_in_order(&trial, &["c1", "b1"]).await;
    let [first, _] = trial.expect(["a1", "d1"]).await;
    trial.ack(first).await;
    trial.drain(&["a2"]).await;
}

pub async fn a_message_has_its_priority_once_its_key_is_free(broker: &Broker) {
    let backlog = Backlog::keyed(broker).await;
    let others = [("b1", None), ("a2", Some(5)), ("c1", Some(9))];
    backlog.nack_behind(("a1", None), &others, Nack::dead_letter("test")).await;
    backlog.drain(&[("c1", Some(9)), ("a2", Some(5)), ("b1", None)]).await;
}

pub async fn an_urgent_message_waits_for_the_retry_of_its_key(broker: &Broker) {
    let backlog = Backlog::keyed(broker).await;
    let others = [("b1", None), ("a2", Some(9))];
    backlog.nack_behind(("a1", Some(5)), &others, Nack::retry_after(MOMENT, "test")).await;
    backlog.until_ready(3).await;
    let trial = Trial::open(broker, &backlog.queue).await;
    expect_in_order(&trial, &["a1", "b1"]).await;
    trial.expect([]).await;
}

pub async fn a_conversion_keeps_the_priorities(broker: &Broker) {
    let backlog = Backlog::keyed(broker).await;
    backlog.publish(&[("a1", None), ("a2", Some(5)), ("a3", Some(9))]).await;
    broker.convert_queue(&backlog.queue, None).await.unwrap();
    backlog.drain(&[("a3", Some(9)), ("a2", Some(5)), ("a1", None)]).await;

    backlog.publish(&[("a1", None), ("a2", Some(9)), ("b1", Some(5))]).await;
    broker.convert_queue(&backlog.queue, Some(1)).await.unwrap();
    let trial = Trial::open(broker, &backlog.queue).await;
    expect_in_order(&trial, &["b1", "a1"]).await;
    trial.expect([]).await;
}

/// For the brokers that have a level for each priority, and list their messages in the order of delivery.
pub async fn all_levels_are_listed_and_delivered_in_their_order(broker: &Broker) {
    let backlog = Backlog::new(broker).await;
    let ids = Vec::from_iter((0..600).map(|number: usize| number.to_string()));
    let priority = |number: usize| (number < 512).then(|| (number * 37 % 256) as u8);
    let mut jobs = Vec::from_iter(ids.iter().enumerate().map(|(number, id)| (&**id, priority(number))));
    let messages = Vec::from_iter(jobs.iter().map(|job| backlog.message(*job)));
    broker.publish_all(&backlog.queue, messages).try_collect::<()>().await.unwrap();
    jobs.sort_by_key(|(_, priority)| Reverse(priority.unwrap_or(0)));
    assert_eq!(jobs_of(&broker.browse(&backlog.queue, 1_000).await.unwrap()), jobs);
    backlog.drain(&jobs).await;
}

/// For the brokers whose dead letters stay in the order of their arrival.
pub async fn dead_letters_do_not_sort_whatever_their_queue_is_called(broker: &Broker) {
    let (backlog, parking) = (Backlog::new(broker).await, Backlog::new(broker).await);
    assert_eq!(jobs_of(&backlog.dead_letter(&MIXED).await), MIXED);

    let options = SourceOptions::default().with_dead_letter_queue(&parking.queue);
    let source = broker.source_with(&backlog.queue, &options).await.unwrap();
    for job in MIXED {
        backlog.publish(&[job]).await;
        source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    }
    source.close().await.unwrap();
    parking.drain(&MIXED).await;
}

/// For the same brokers. The dead letters that a redrive keeps, and those that fail again at once, must not overtake others.
pub async fn a_redrive_reaches_each_dead_letter_once_while_urgent_ones_fail_again(broker: &Broker) {
    const COUNT: usize = 1_200;
    let (backlog, parking) = (Backlog::new(broker).await, Backlog::new(broker).await);
    let options = SourceOptions::default().with_dead_letter_queue(&parking.queue);
    let messages = (0..COUNT).map(|number| match number {
        ..1_100 => Message::new("kept").with_priority(9),
        1_100..1_150 => Message::new("chosen").with_priority(5),
        _ => Message::new("chosen"),
    });
    broker.publish_all(&backlog.queue, messages).try_collect::<()>().await.unwrap();
    let seen = Arc::new(Mutex::new(HashMap::<String, usize>::new()));
    let calls = Arc::clone(&seen);
    let fail = move |_: Bytes, context: Context| {
        *calls.lock().unwrap().entry(context.message().id().into()).or_default() += 1;
        ready(Err::<(), _>(HandlerError::terminal("test")))
    };
    let source = broker.source_with(&backlog.queue, &options).await.unwrap();
    let consumer = QueueConsumer::with_codec(source, Raw, fail).max_concurrent(64).start().unwrap();
    parking.until_ready(COUNT).await;
    let letters = DeadLetters::new(broker, &backlog.queue).options(options).body_contains("chosen");
    let summary = letters.redrive().await.unwrap();
    assert_eq!((summary.done, summary.kept), (100, 1_100));
    parking.until_ready(COUNT).await;
    consumer.stop().await;
    assert_eq!(seen.lock().unwrap().values().filter(|calls| **calls == 2).count(), 100);
}
