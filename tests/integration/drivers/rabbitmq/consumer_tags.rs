//! The tags by which operators recognize consumers.

use std::collections::BTreeSet;

use windlass::source::SourceOptions;
use windlass::{Context, HandlerError, QueueConsumer};

use crate::broker_with;
use crate::support::rabbit::segment;
use crate::support::until_some;

async fn ship(_: u32, _: Context) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::test]
async fn a_tag_names_the_handler_and_the_host_unless_the_program_sets_one() {
    let (node, broker) = broker_with("orders").await;
    let consumer =
        async |options| QueueConsumer::new(broker.source_with("orders", &options).await.unwrap(), ship);
    let _consumers = [
        consumer(SourceOptions::default()).await.named("billing").start().unwrap(),
        consumer(SourceOptions::default().with_consumer_tag("own")).await.named("ignored").start().unwrap(),
        consumer(SourceOptions::default()).await.start().unwrap(),
    ];

    let path = format!("/api/consumers/{}", segment(node.vhost()));
    let starts = until_some("three consumers are listed", async || {
        let listed = node.management().try_get(&path).await?;
        let tags = listed.as_array()?.iter().map(|consumer| consumer["consumer_tag"].as_str().unwrap());
        let starts = BTreeSet::from_iter(tags.map(|tag| tag.rsplit_once('-').unwrap().0.to_owned()));
        (starts.len() == 3).then_some(starts)
    });
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    let host = host.trim();
    assert_eq!(starts.await, [format!("billing@{host}"), "own".into(), format!("ship@{host}")].into());
}
