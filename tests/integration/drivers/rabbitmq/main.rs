//! Tests of the driver for RabbitMQ. `RABBITMQ_BIN` selects the release.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod admin;
mod admin_api;
mod alarms;
mod broker;
mod changes;
mod channels;
#[cfg(feature = "all")]
mod cli;
mod conformance;
mod consumer_tags;
mod copies;
#[cfg(feature = "all")]
mod create_queues;
mod dead_letters;
mod declared;
mod delay_plugin;
mod events;
mod exclusive;
mod existing;
mod expiration;
mod faults;
mod foreign;
mod forwards;
mod gateway;
mod keyed;
mod lavinmq;
mod ledger;
mod many_streams;
mod messages;
mod mixed;
mod network;
mod oauth;
mod outage_log;
mod permissions;
mod plans;
mod poison;
mod priorities;
mod probes;
mod publishing;
mod python;
mod readme;
mod recovery;
mod refusals;
mod removals;
mod requests;
mod restarts;
mod restoring;
mod risks;
mod routing;
mod settings;
mod stored;
mod timeouts;
mod topology_cases;
mod tutorials;
mod waiting;

use std::sync::{Arc, Mutex};

use windlass::connection::{ConnectionEvent, Settings};
use windlass::rabbitmq::{Config, RabbitMq};
use windlass::{Broker, Connector, Error};
use windlass_integration as support;

use support::rabbit::Node;
use support::until;

/// Creates a queue on the shared node.
async fn broker_with(queue: &str) -> (&'static Node, Broker) {
    let node = Node::shared().await;
    let mut config = Config::from_uri(&node.uri()).unwrap();
    config.publish_timeout_ms = 60_000; // a busy machine may need more than the default of 5 s
    let broker = RabbitMq::new(config).connect().await.unwrap();
    broker.create_queue(queue).await.unwrap();
    (node, broker)
}

/// Connects to the shared node. Also returns the errors that ended a connection.
async fn broker_with_losses() -> (Broker, Arc<Mutex<Vec<Error>>>) {
    let lost = Arc::new(Mutex::new(Vec::new()));
    let errors = Arc::clone(&lost);
    let connector = Connector::new(Settings::new(Node::shared().await.uri())).on_event(move |event| {
        if let ConnectionEvent::Lost { error, .. } = event {
            errors.lock().unwrap().push(error);
        }
    });
    (connector.connect().await.unwrap(), lost)
}

async fn until_ready(broker: &Broker, queue: &str, count: u64) {
    let is_ready = async || broker.stats(queue).await.is_ok_and(|stats| stats.ready == count);
    until(&format!("{count} messages wait in {queue}"), is_ready).await;
}
