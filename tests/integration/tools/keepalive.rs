//! TCP keepalive, without which a gateway forgets an idle connection and the next publish fails.
//!
//! A proxy cannot see the probes, so these tests read the timers of the sockets from the kernel.

use std::fs;

use crate::sites::Site;
use crate::support::{Proxy, until_some};

/// The number of the keepalive timer in `/proc/net/tcp`.
const KEEPALIVE_TIMER: u64 = 2;

/// The unit of the timers.
const TICKS_PER_SECOND: u64 = 100;

mod each_socket_is_probed_within_a_minute {
    crate::sites::on_each_broker!(@ each_socket_is_probed_within_a_minute: rabbitmq, amqp10, postgres, redis, bullmq, nats, sqs);
}

/// Returns the seconds until the next probe for each connection to this port. `None` if one has no such timer, which
/// also happens while it sends.
fn seconds_until_probes(port: u16) -> Option<Vec<u64>> {
    let hex = |text| u64::from_str_radix(text, 16).unwrap();
    let table = fs::read_to_string("/proc/net/tcp").unwrap();
    let remote = format!(":{port:04X}");
    let mut seconds = Vec::new();
    for line in table.lines() {
        let fields: Vec<_> = line.split_whitespace().collect();
        let is_established = fields[3] == "01";
        if fields[2].ends_with(&remote) && is_established {
            let (timer, ticks) = fields[5].split_once(':').unwrap();
            seconds.push((hex(timer) == KEEPALIVE_TIMER).then(|| hex(ticks) / TICKS_PER_SECOND)?);
        }
    }
    Some(seconds).filter(|seconds| !seconds.is_empty())
}

/// Consumes and publishes through a proxy, whose port tells these connections from all others.
async fn probes_with(site: &Site, parameters: &str) -> Vec<u64> {
    let (_, rest) = site.url.split_once("127.0.0.1:").unwrap();
    let port = rest.split(['/', '?', '&']).next().unwrap();
    let proxy = Proxy::start(port.parse().unwrap());
    let url = site.url.replace(&format!(":{port}"), &format!(":{}", proxy.port())) + parameters;
    let broker = windlass::open(&url).await.unwrap();
    broker.create_queue("quiet").await.unwrap();
    broker.publish("quiet", "{}").await.unwrap();
    let source = broker.source("quiet").await.unwrap();
    source.ack(crate::support::receive(&source).await.receipt).await.unwrap();
    until_some("each socket has a keepalive timer", async || seconds_until_probes(proxy.port())).await
}

async fn each_socket_is_probed_within_a_minute(site: Site) {
    let seconds = probes_with(&site, "").await;
    assert!(seconds.iter().all(|seconds| *seconds <= 60), "{seconds:?}");
}

#[tokio::test]
async fn a_postgres_url_can_choose_another_time() {
    let seconds = probes_with(&Site::postgres().await, "?keepalives_idle=7200").await;
    assert!(seconds.iter().all(|seconds| *seconds > 7_000), "{seconds:?}");
}
