//! The same jobs in two queues: a worker for Node handles one, and windlass the other. All keys and events must match.
//!
//! `twins.mjs` has the jobs.

use serde::Deserialize;
use serde_json::Value;
use windlass::bullmq::Job;
use windlass::consumer::RetryPolicy;
use windlass::{Context, HandlerError, QueueConsumer};

use crate::Shop;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Script {
    progress: Option<Value>,
    logs: Vec<String>,
    fatal: bool,
    failures: u32,
    sums: bool,
    result: Option<Value>,
}

async fn perform(script: Script, context: Context) -> Result<(), HandlerError> {
    let job = context.message().metadata::<Job>().unwrap();
    if let Some(progress) = &script.progress {
        job.set_progress(progress).await.unwrap();
    }
    for line in &script.logs {
        job.log(line).await.unwrap();
    }
    if script.fatal {
        return Err(HandlerError::terminal("card: declined"));
    }
    if context.attempt() <= script.failures {
        return Err(HandlerError::failed(format!("failure {}", context.attempt())));
    }
    if script.sums {
        job.set_result(&job.results_of_children::<u32>().await.unwrap().values().sum::<u32>()).unwrap();
    }
    script.result.iter().for_each(|result| job.set_result(result).unwrap());
    Ok(())
}

/// Waits until all jobs of both queues are finished, or delayed for more than a minute.
const AT_REST: &str = "
    for (const prefix of ['node', 'bull']) {
        const key = (name) => `${prefix}:orders:${name}`;
        await until(async () => {
            const busy = redis.multi().exists(key('wait'), key('active'), key('prioritized'));
            const counts = await busy.zcount(key('delayed'), 0, (Date.now() + 60000) * 4096).exec();
            return counts.every(([, count]) => count === 0);
        });
    }
    return [await dump('node'), await dump('bull')];";

async fn compare(mut shop: Shop, story: &str) {
    let add = format!(
        "for (const prefix of ['node', 'bull']) {{
            await stories.{story}(await open('orders', {{ prefix }}), new bullmq.FlowProducer({{ connection, prefix }}));
        }}
        work('orders', perform, {{ prefix: 'node' }});"
    );
    shop.node.run(&add).await;
    let consumer = QueueConsumer::new(shop.source().await, perform).max_concurrent(1);
    let consumer = consumer.retry_policy(RetryPolicy::delays([])).start().unwrap();
    let pictures = shop.node.run(AT_REST).await;
    consumer.stop().await;

    let (of_node, ours) = (pictures[0].as_object().unwrap(), pictures[1].as_object().unwrap());
    assert!(of_node.len() > 5, "{of_node:?}");
    assert_eq!(ours.keys().collect::<Vec<_>>(), of_node.keys().collect::<Vec<_>>());
    for (key, expected) in of_node {
        assert!(ours[key] == *expected, "{key} is {:#}, and with Node {expected:#}", ours[key]);
    }
}

macro_rules! stories {
    ($($story:ident),+) => {
        $(async fn $story(shop: Shop) {
            compare(shop, stringify!($story)).await;
        })+
        with_both_versions!($($story),+);
    };
}

stories!(results, failures, priorities, removal, deduplication, flows, failing_flows, schedulers);
