//! Lists the queues of a virtual host, with the numbers that AMQP does not reveal.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use serde_json::Value;

use super::api::Api;
use super::{Admin, Deployment};
use crate::broker::{ListedQueue, QueueStats};
use crate::error::{Error, ErrorKind, Result};

const OPERATION: &str = "list queues";

const COLUMNS: &str = "name,messages_ready,messages_unacknowledged,consumers,head_message_timestamp";

impl Admin {
    pub(crate) async fn list_queues(&self, vhost: &str) -> Result<Vec<ListedQueue>> {
        let (api, mut found) = (Api::new(self, &Deployment::default(), OPERATION)?, Vec::new());
        for number in 1.. {
            let query = format!("page={number}&page_size=500&columns={COLUMNS}");
            let mut page = api.get_with(&["queues", vhost], Some(&query)).await?.ok_or_else(|| {
                let text = format!(
                    "the virtual host {vhost:?} is unknown; check that both URLs name the same cluster"
                );
                Error::new(ErrorKind::Refused, OPERATION).with_message(text).with_transient(false)
            })?;
            found.append(page.get_mut("items").and_then(Value::as_array_mut).unwrap_or(&mut Vec::new()));
            if page["page_count"].as_u64().is_none_or(|count| count <= number) {
                break;
            }
        }
        Ok(read(&found, self.clock.wall().duration_since(UNIX_EPOCH).unwrap_or_default()))
    }
}

/// Counts the messages of wait queues as delayed ones of their queue. `now` is the time since the Unix epoch.
fn read(found: &[Value], now: Duration) -> Vec<ListedQueue> {
    let (mut queues, mut delayed) = (Vec::new(), BTreeMap::<_, u64>::new());
    for (name, queue) in found.iter().filter_map(|queue| Some((queue["name"].as_str()?, queue))) {
        let ready = queue["messages_ready"].as_u64();
        match name.rsplit_once(".wait.") {
            Some((target, delay)) if delay.parse::<u64>().is_ok() => {
                *delayed.entry(target).or_default() += ready.unwrap_or(0);
            }
            _ => queues.push((name, ready, queue)),
        }
    }
    let describe = |(name, ready, queue): (&str, Option<u64>, &Value)| {
        let (delayed, in_flight) = (delayed.get(name).copied(), queue["messages_unacknowledged"].as_u64());
        // Publishers set this time, and some use milliseconds.
        let published = queue["head_message_timestamp"].as_u64().map(Duration::from_secs);
        ListedQueue {
            stats: ready.map(|ready| QueueStats { ready, delayed, in_flight }),
            oldest: published.and_then(|published| now.checked_sub(published)),
            has_consumers: queue["consumers"].as_u64().map(|count| count > 0),
            ..ListedQueue::new(name)
        }
    };
    queues.into_iter().map(describe).collect()
}
