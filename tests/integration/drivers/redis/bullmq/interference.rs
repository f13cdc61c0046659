//! Programs for Node change a job while its handler runs.

use std::time::Duration;

use serde_json::json;
use windlass::ErrorKind;
use windlass::source::Nack;

use crate::support::receive;
use crate::{Shop, ack_next};

with_both_versions!(
    a_job_that_node_has_moved_stays_where_it_is,
    a_parent_that_gets_another_child_is_retried_as_in_node,
    a_parent_with_a_new_child_waits_for_its_backoff_and_fails_after_its_last_attempt,
);

/// Without the token of the worker, these methods leave the lock in place.
async fn a_job_that_node_has_moved_stays_where_it_is(mut shop: Shop) {
    let source = shop.source().await;
    for method in ["moveToDelayed(Date.now() + 3600000)", "moveToFailed(new Error('declined'), '0')"] {
        for nack in [
            None,
            Some(Nack::requeue_now("test")),
            Some(Nack::retry_after(Duration::from_secs(1), "test")),
            Some(Nack::dead_letter("test")),
        ] {
            shop.node.run("kept.job = await kept.queue.add('job', {}, { removeOnComplete: true })").await;
            let receipt = receive(&source).await.receipt;
            let mut expected = shop.node.run(&format!("await kept.job.{method}; return dump('bull')")).await;
            expected.as_object_mut().unwrap().retain(|key, _| !key.ends_with(":lock"));
            let result = match nack {
                Some(nack) => source.nack(receipt, nack).await,
                None => source.ack(receipt).await,
            };
            assert_eq!(shop.node.run("return dump('bull')").await, expected, "{method}");
            assert_eq!(result.unwrap_err().kind(), ErrorKind::Stale);
        }
    }
}

/// Each call of `kept.add` after the first only adds a child to the parent `p`.
const FLOW: &str = "const flows = new bullmq.FlowProducer({ connection });
    kept.add = (queueName, opts) =>
        flows.add({ name: 'parent', queueName, opts: { jobId: 'p', ...opts }, children: [{ name: 'child', queueName }] });";

async fn a_parent_that_gets_another_child_is_retried_as_in_node(mut shop: Shop) {
    let start = "for (const name of ['orders', 'twins']) await kept.add(name, { attempts: 3 });
        work('twins', async (job) => { if (job.id === 'p' && !job.attemptsMade) await kept.add('twins'); });";
    shop.node.run(&format!("{FLOW} {start}")).await;
    let source = shop.source().await;
    ack_next(&source).await;
    let parent = receive(&source).await;
    shop.node.run("await kept.add('orders')").await;
    source.ack(parent.receipt).await.unwrap();
    assert_eq!(shop.node.run("return kept.queue.getFailedCount()").await, 0);
    ack_next(&source).await;
    assert_eq!(ack_next(&source).await.attempt(), 2);
    let compare = "const twins = await open('twins');
        await until(async () => (await twins.getJob('p')).finishedOn);
        const jobs = await Promise.all([kept.queue, twins].map((queue) => queue.getJob('p')));
        return Promise.all(jobs.map(async (job) => [await job.getState(), job.attemptsMade, job.stacktrace.length]));";
    assert_eq!(shop.node.run(compare).await, json!([["completed", 2, 1], ["completed", 2, 1]]));
}

async fn a_parent_with_a_new_child_waits_for_its_backoff_and_fails_after_its_last_attempt(mut shop: Shop) {
    shop.node.run(&format!("{FLOW} await kept.add('orders', {{ attempts: 2, backoff: 3600000 }})")).await;
    let source = shop.source().await;
    for expected in ["delayed", "failed"] {
        ack_next(&source).await;
        shop.node.run("await kept.queue.promoteJobs()").await;
        let parent = receive(&source).await;
        shop.node.run("await kept.add('orders')").await;
        source.ack(parent.receipt).await.unwrap();
        assert_eq!(shop.node.run("return kept.queue.getJobState('p')").await, expected);
    }
}
