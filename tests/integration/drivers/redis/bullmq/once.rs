//! `publish_once`, beside the deduplication of Node.

use serde_json::json;
use windlass::broker::{Once, Published};
use windlass::{Broker, ErrorKind, Result};

use crate::broker::{LEASE, connect};
use crate::permissions::{rules, user};
use crate::support::once_cases::{HOUR, once_tests};
use crate::{Shop, counts, plain, run, with_queue};

once_tests! { connect(LEASE); }

async fn publish(broker: &Broker, key: &str) -> Result<Published> {
    broker.publish_once("orders", "{}", Once::new(key, HOUR)).await
}

async fn node_and_windlass_drop_the_duplicates_of_each_other(mut shop: Shop) {
    assert_eq!(publish(&shop.broker, "ours").await.unwrap(), Published::New);
    let add = "
        const add = async (deduplication) => (await kept.queue.add('job', {}, { deduplication })).id;
        const ids = [await add({ id: 'ours', ttl: 1e7 }), await add({ id: 'theirs', ttl: 1e7 }), await add({ id: 'open' })];
        const job = await kept.queue.getJob('1');
        return [ids, job.deduplicationId, job.opts.deduplication];";
    assert_eq!(
        shop.node.run(add).await,
        json!([["1", "3", "4"], "ours", { "id": "ours", "ttl": 3_600_000 }])
    );
    for key in ["theirs", "open"] {
        assert_eq!(publish(&shop.broker, key).await.unwrap(), Published::Duplicate);
    }
    assert_eq!(counts(&shop.broker).await, (3, 0, 0));
    let events = "
        const events = (await redis.xrange('bull:orders:events', '-', '+')).map(([, fields]) => fields);
        return events.filter((fields) => fields[1] === 'deduplicated').map((fields) => fields.slice(2).join(' '));";
    let expected =
        [("1", "ours", "2"), ("3", "theirs", "5"), ("4", "open", "6")].map(|(first, key, dropped)| {
            format!("jobId {first} deduplicationId {key} deduplicatedJobId {dropped}")
        });
    assert_eq!(shop.node.run(events).await, json!(expected));
}

async fn a_worker_for_node_leaves_the_key(mut shop: Shop) {
    for key in ["completed", "failed"] {
        publish(&shop.broker, key).await.unwrap();
    }
    let work = "
        const options = { removeOnComplete: { count: 0 }, removeOnFail: { count: 0 } };
        const worker = work('orders', async (job) => { if (job.id === '2') throw new Error('test'); }, options);
        await until(async () => (await redis.exists('bull:orders:1', 'bull:orders:2')) === 0);
        await worker.close();";
    shop.node.run(work).await;
    for key in ["completed", "failed"] {
        assert_eq!(publish(&shop.broker, key).await.unwrap(), Published::Duplicate);
    }
}

with_both_versions!(node_and_windlass_drop_the_duplicates_of_each_other, a_worker_for_node_leaves_the_key);

#[tokio::test]
async fn a_key_of_node_that_has_neither_a_job_nor_a_time_is_free() {
    let (server, broker) = with_queue().await;
    let redis = plain(&server).await;
    run::<()>(&redis, "SET bull:orders:de:a 99").await;
    assert_eq!(publish(&broker, "a").await.unwrap(), Published::New);
    assert!((3_400..=3_600).contains(&run::<i64>(&redis, "TTL bull:orders:de:a").await));
}

#[tokio::test]
async fn a_missing_rule_leaves_neither_a_key_nor_a_waiting_job() {
    let (server, owner) = with_queue().await;
    let rules = rules(&["publish", "drop duplicates"]);
    for missing in ["get", "set", "lpush"] {
        let broker = user(&server, missing, &format!("{rules} -{missing}")).await;
        assert_eq!(publish(&broker, "a").await.unwrap_err().kind(), ErrorKind::Refused, "{missing}");
        assert_eq!(counts(&owner).await, (0, 0, 0), "{missing}");
    }
    let broker = user(&server, "complete", &rules).await;
    for expected in [Published::New, Published::Duplicate] {
        assert_eq!(publish(&broker, "a").await.unwrap(), expected);
    }
}
