//! The commands for dead letters on queues that are sorted by priority, for both drivers.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::{Arc, Mutex};

use futures::future::join_all;
use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable};
use windlass::dead_letters::{DeadLetters, Edit, Summary};
use windlass::rabbitmq::Properties;
use windlass::source::Nack;
use windlass::transfer::Transfer;
use windlass::{Broker, Message};

use super::{Node, QueueType, Raw};
use crate::until;

/// Creates the tests. `scheme` is that of the driver.
#[macro_export]
macro_rules! sorted_dead_letter_tests {
    ($scheme:literal) => {
        $crate::sorted_dead_letter_tests! { $scheme:
            urgent_messages_that_fail_again_are_redriven_once,
            messages_without_a_priority_that_fail_again_are_redriven_once,
            urgent_messages_that_fail_again_are_moved_once,
            a_dead_letter_behind_more_urgent_ones_than_a_run_holds_is_reached,
            urgent_newcomers_hide_no_dead_letter_from_a_scan_or_a_purge,
            each_scan_shows_each_dead_letter_once,
            #[ignore = "slow"] each_filter_reaches_dead_letters_behind_thousands_of_urgent_ones,
            #[ignore = "slow"] thousands_of_urgent_messages_that_fail_again_are_redriven_once,
        }
    };
    ($scheme:literal: $($(#[$attribute:meta])* $case:ident,)+) => {
        $(#[tokio::test(flavor = "multi_thread")]
        $(#[$attribute])*
        async fn $case() {
            $crate::rabbit::priorities::$case($scheme).await;
        })+
    };
}

const KINDS: [QueueType; 2] = [QueueType::Quorum, QueueType::Classic];

/// A queue, and its dead-letter queue of the given type.
struct Scene {
    raw: Raw,
    broker: Broker,
    queue: String,
    dead_letters: String,
}

impl Scene {
    async fn new(scheme: &str, name: &str, kind: QueueType) -> Self {
        let (uri, queue) = (Node::shared().await.uri(), format!("{name}-{kind}"));
        let (raw, dead_letters) = (Raw::connect(&uri).await, format!("{queue}.dlq"));
        if kind == QueueType::Classic {
            let mut arguments = FieldTable::default();
            arguments.insert("x-max-priority".into(), AMQPValue::LongInt(5));
            raw.declare(&dead_letters, kind, arguments).await;
        }
        let broker = windlass::open(&uri.replacen("amqp", scheme, 1)).await.unwrap();
        broker.create_queue(&queue).await.unwrap();
        Self { raw, broker, queue, dead_letters }
    }

    /// Adds dead letters whose priority is the property itself. Their ids are their numbers.
    async fn add(&self, ids: Range<usize>, priority: Option<u8>) {
        let publish = async |id: usize| {
            let mut headers = FieldTable::default();
            let parity = if id.is_multiple_of(2) { "even" } else { "odd" };
            let group = priority.map_or(parity, |_| "sorted");
            for (name, text) in
                [("windlass-cause", "old"), ("windlass-origin-queue", &self.queue), ("group", group)]
            {
                headers.insert(name.into(), AMQPValue::LongString(text.into()));
            }
            let plain =
                BasicProperties::default().with_message_id(id.to_string().into()).with_headers(headers);
            let properties =
                priority.into_iter().fold(plain.with_delivery_mode(2), BasicProperties::with_priority);
            self.raw.publish_with(&self.dead_letters, b"{}", properties).await
        };
        assert!(!join_all(ids.map(publish)).await.contains(&false));
    }

    fn letters(&self) -> DeadLetters {
        DeadLetters::new(&self.broker, &self.queue)
    }

    async fn until_count(&self, count: usize) {
        let is_reached = async || self.raw.count(&self.dead_letters).await == Some((count as u32, 0));
        until(&format!("{count} dead letters are ready"), is_reached).await;
    }

    /// Runs a command while each message fails again. Checks that each has then had one call, with its priority.
    async fn assert_each_runs_once(
        &self,
        expected: &[(usize, Option<u8>)],
        command: impl Future<Output = u64>,
    ) {
        let source = self.broker.source(&self.queue).await.unwrap();
        let calls = Mutex::new(Vec::new());
        let fail = async || {
            while let Ok(delivery) = source.receive().await {
                calls.lock().unwrap().push(describe(&delivery.message));
                source.nack(delivery.receipt, Nack::dead_letter("again")).await.unwrap();
            }
        };
        let run = async {
            assert_eq!(command.await, expected.len() as u64);
            until("each copy has had its call", async || calls.lock().unwrap().len() >= expected.len()).await;
            self.until_count(expected.len()).await;
        };
        tokio::select! {
            () = run => {}
            _ = join_all((0..20).map(|_| fail())) => panic!("the source has ended"),
        }
        source.close().await.unwrap();
        let mut calls = calls.into_inner().unwrap();
        calls.sort_unstable();
        assert_eq!(calls, expected);
        assert_eq!(self.list().await, expected);
    }

    async fn list(&self) -> Vec<(usize, Option<u8>)> {
        let mut all = Vec::from_iter(self.letters().list().await.unwrap().iter().map(describe));
        all.sort_unstable();
        all
    }

    /// Adds two groups of dead letters, and returns the id and the priority of each.
    async fn fill(&self, groups: [(usize, Option<u8>); 2]) -> Vec<(usize, Option<u8>)> {
        let mut all = Vec::new();
        for (count, priority) in groups {
            let ids = all.len()..all.len() + count;
            self.add(ids.clone(), priority).await;
            all.extend(ids.map(|id| (id, priority)));
        }
        all
    }
}

fn describe(message: &Message) -> (usize, Option<u8>) {
    assert!(
        message.headers().names().all(|name| !["windlass-priority", "windlass-copied-by"].contains(&name))
    );
    (message.id().parse().unwrap(), message.metadata::<Properties>().unwrap().priority)
}

fn counts(summary: Summary) -> (u64, u64, u64) {
    assert!(!summary.ended_early, "{summary:?}");
    (summary.total, summary.done, summary.kept)
}

async fn redrive_while_all_fail(scene: Scene, groups: [(usize, Option<u8>); 2], rate: u32) {
    let all = scene.fill(groups).await;
    let redrive = async {
        let (total, done, _) = counts(scene.letters().rate(rate).redrive().await.unwrap());
        assert_eq!(total, done);
        done
    };
    scene.assert_each_runs_once(&all, redrive).await;
}

pub async fn urgent_messages_that_fail_again_are_redriven_once(scheme: &str) {
    let trial = async |kind| {
        redrive_while_all_fail(
            Scene::new(scheme, "refailing", kind).await,
            [(10, Some(5)), (290, None)],
            300,
        )
        .await;
    };
    join_all(KINDS.map(trial)).await;
}

pub async fn messages_without_a_priority_that_fail_again_are_redriven_once(scheme: &str) {
    let scene = Scene::new(scheme, "refailing-plain", QueueType::Quorum).await;
    redrive_while_all_fail(scene, [(10, None), (90, Some(1))], 100).await;
}

pub async fn thousands_of_urgent_messages_that_fail_again_are_redriven_once(scheme: &str) {
    for kind in KINDS {
        let slow = Scene::new(scheme, "refailing-slowly", kind).await;
        redrive_while_all_fail(slow, [(10, Some(5)), (290, None)], 50).await;
        let large = Scene::new(scheme, "refailing-many", kind).await;
        redrive_while_all_fail(large, [(2_500, Some(5)), (1_500, None)], 500).await;
    }
}

pub async fn urgent_messages_that_fail_again_are_moved_once(scheme: &str) {
    let scene = Scene::new(scheme, "returning", QueueType::Quorum).await;
    let all = scene.fill([(10, Some(5)), (90, None)]).await;
    let transfer = Transfer::new(&scene.broker, &scene.dead_letters, &scene.broker, &scene.queue).rate(100);
    scene.assert_each_runs_once(&all, async { transfer.run().await.unwrap().moved }).await;
}

pub async fn a_dead_letter_behind_more_urgent_ones_than_a_run_holds_is_reached(scheme: &str) {
    let scene = Scene::new(scheme, "hidden", QueueType::Quorum).await;
    let mut all = scene.fill([(1_200, Some(5)), (1, Some(1))]).await;
    assert_eq!(counts(scene.letters().id("1200").purge().await.unwrap()), (1_201, 1, 1_200));
    all.pop();
    scene.until_count(all.len()).await;
    assert_eq!(scene.list().await, all);
}

pub async fn each_filter_reaches_dead_letters_behind_thousands_of_urgent_ones(scheme: &str) {
    for kind in KINDS {
        let scene = Scene::new(scheme, "buried", kind).await;
        let mut all = scene.fill([(6_000, Some(5)), (20, None)]).await;
        let edit = Edit::default().with_header("repaired", true);
        assert_eq!(counts(scene.letters().id("6019").edit(edit).redrive().await.unwrap()), (6_020, 1, 6_019));
        scene.until_count(6_019).await;
        assert_eq!(
            counts(scene.letters().header("group", "even").redrive().await.unwrap()),
            (6_019, 10, 6_009)
        );
        scene.until_count(6_009).await;
        assert_eq!(counts(scene.letters().id("6001").purge().await.unwrap()), (6_009, 1, 6_008));
        all.retain(|(id, _)| *id < 6_000 || id % 2 == 1 && ![6_001, 6_019].contains(id));
        scene.until_count(all.len()).await;
        assert_eq!(scene.list().await, all);

        // A client that knows no header of ours sees the priority again.
        assert_eq!(scene.letters().redrive().await.unwrap().done, 6_008);
        let mut priorities = BTreeMap::new();
        for message in join_all((0..6_019).map(|_| scene.raw.get(&scene.queue))).await {
            let message = message.unwrap();
            assert_eq!(message.header("windlass-priority"), None);
            *priorities.entry(*message.properties.priority()).or_insert(0) += 1;
        }
        assert_eq!(priorities, BTreeMap::from([(None, 19), (Some(5), 6_000)]));
    }
}

pub async fn urgent_newcomers_hide_no_dead_letter_from_a_scan_or_a_purge(scheme: &str) {
    let scene = Arc::new(Scene::new(scheme, "crowded", QueueType::Quorum).await);
    scene.add(0..100, None).await;
    let add_now = |scene: &Scene, ids| {
        tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(scene.add(ids, Some(5))));
    };
    let mut seen = Vec::new();
    let note = |message: Message| {
        if seen.is_empty() {
            add_now(&scene, 100..120);
        }
        seen.push(describe(&message).0);
        ControlFlow::Continue(())
    };
    assert!(!scene.letters().scan(note).await.unwrap().ended_early);
    seen.retain(|id| *id < 100);
    assert_eq!(seen, Vec::from_iter(0..100));

    let scene = Arc::new(Scene::new(scheme, "crowded-purge", QueueType::Quorum).await);
    scene.add(0..100, None).await;
    let (publisher, once) = (Arc::clone(&scene), std::sync::Once::new());
    let letters = scene.letters().header("group", "even").header("group", "odd").rate(100);
    let letters = letters.on_progress(move |_| once.call_once(|| add_now(&publisher, 100..120)));
    assert_eq!(counts(letters.purge().await.unwrap()).1, 100);
}

/// Before RabbitMQ 4.3, the sixth scan replaces the dead letters with copies.
pub async fn each_scan_shows_each_dead_letter_once(scheme: &str) {
    let scene = Scene::new(scheme, "worn", QueueType::Quorum).await;
    let all = scene.fill([(30, Some(5)), (60, None)]).await;
    for _ in 0..8 {
        assert_eq!(scene.list().await, all);
        scene.until_count(all.len()).await;
    }
}
