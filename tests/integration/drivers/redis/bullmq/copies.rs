//! Copies, with BullMQ for Node on both ends.

use std::time::Duration;

use futures::future::try_join_all;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use windlass::Broker;
use windlass::dead_letters::DeadLetters;
use windlass::json_lines::{self, Import};
use windlass::source::Nack;

use crate::Shop;
use crate::support::copy_cases::{Peer, Seen, Way, copy_tests};
use crate::support::receive;

copy_tests! { async { let shop = Shop::open(6).await; Program { broker: shop.broker.clone(), shop: shop.into() } }; }

struct Program {
    broker: Broker,
    shop: Mutex<Shop>,
}

impl Peer for Program {
    fn broker(&self) -> &Broker {
        &self.broker
    }

    async fn send(&self, queue: &str) -> usize {
        let add = "
            await queue.add('full', { item: 'ä', list: [1.5, null] }, {
                attempts: 5, backoff: { type: 'exponential', delay: 700, jitter: 0.5 }, priority: 3, keepLogs: 7,
                removeOnComplete: { age: 60, count: 5 }, removeOnFail: 100, stackTraceLimit: 2,
            });
            await queue.add('named', 'named', { jobId: 'order-7' });
            await queue.add('single', 'single', { deduplication: { id: 'once', ttl: 1e7 } });
            for (let number = 0; number < 20; number++) await queue.add('plain', number);";
        self.shop.lock().await.node.run(&format!("const queue = await open('{queue}'); {add}")).await;
        23
    }

    async fn take(&self, queue: &str, way: Way, _: usize) -> Vec<Seen> {
        let states = match way {
            Way::Retry => "'delayed', 'waiting', 'prioritized'",
            Way::DeadLetter => "'failed'",
            _ => "'waiting', 'prioritized'",
        };
        let list = format!(
            "const jobs = await (await open('{queue}')).getJobs([{states}], 0, -1, true);
            return jobs.map((job) => ({{ ...job.opts, data: job.data, name: job.name, rank: job.priority }}));"
        );
        let jobs = self.shop.lock().await.node.run(&list).await;
        let see = |job: &Value| {
            let seen = Seen::new(&job["data"]).ordered_by(job["rank"].to_string());
            job.as_object().unwrap().iter().fold(seen, |seen, (name, value)| seen.with(name, value))
        };
        jobs.as_array().unwrap().iter().map(see).collect()
    }

    fn impossible(&self, way: Way) -> Vec<(&'static str, &'static str)> {
        let is_new = matches!(way, Way::Export | Way::Move);
        if is_new { vec![("jobId", "`jobId`"), ("deduplication", "`deduplication`")] } else { Vec::new() }
    }
}

#[tokio::test]
async fn jobs_that_fail_within_a_millisecond_keep_their_order() {
    let mut shop = Shop::open(6).await;
    let add = "const queue = await open('burst'); for (let n = 1; n <= 12; n++) await queue.add('plain', n);";
    shop.node.run(add).await;
    let (source, mut receipts) = (shop.broker.source("burst").await.unwrap(), Vec::new());
    for _ in 0..12 {
        receipts.push(receive(&source).await.receipt);
    }
    try_join_all(receipts.into_iter().map(|receipt| source.nack(receipt, Nack::dead_letter("test"))))
        .await
        .unwrap();
    source.close().await.unwrap(); // or it would prefetch the redriven jobs
    assert_eq!(DeadLetters::new(&shop.broker, "burst").redrive().await.unwrap().done, 12);
    let list =
        "return (await (await open('burst')).getJobs(['waiting'], 0, -1, true)).map((job) => job.data);";
    assert_eq!(shop.node.run(list).await, Value::from_iter(1..=12));
}

#[tokio::test]
async fn an_import_with_a_delay_keeps_the_options_of_its_jobs() {
    let mut shop = Shop::open(6).await;
    shop.node.run("await (await open('later')).add('plain', 1, { attempts: 5, removeOnComplete: 7 });").await;
    let line = json_lines::write(&shop.broker.browse("later", 1).await.unwrap()[0]);
    Import::new(&shop.broker, "later").delay(Duration::from_hours(1)).run(line.as_bytes()).await.unwrap();
    let list = "return (await (await open('later')).getJobs(['delayed'])).map((job) => job.opts);";
    assert_eq!(
        shop.node.run(list).await,
        json!([{ "attempts": 5, "removeOnComplete": 7, "delay": 3_600_000 }])
    );
}
