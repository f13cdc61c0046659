//! Lists the queues of a virtual host, with the numbers that AMQP does not reveal.

use std::time::UNIX_EPOCH;

use serde_json::Value;

use super::api::Api;
use super::parking::VirtualHost;
use super::policies::Policies;
use super::reports::read;
use super::{Admin, Deployment};
use crate::broker::ListedQueue;
use crate::broker::backend::Step;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

const OPERATION: &str = "list queues";

const COLUMNS: &str = "name,type,arguments,effective_policy_definition,consumers,head_message_timestamp,\
    messages_ready,messages_unacknowledged,messages_delayed,messages_dlx,message_stats,policy,operator_policy";

const HISTORY_COLUMNS: &str = "name,messages_details.samples,message_stats.publish_details.samples,\
    message_stats.ack_details.samples,message_stats.deliver_no_ack_details.samples,\
    message_stats.get_no_ack_details.samples,message_stats.deliver_get_details.samples";

/// Outlasts the marker of a failing queue, and the default time after which a queue is stuck.
const HISTORY_SECONDS: u64 = 200;

/// The history costs the broker about five times as much as the list, so a larger virtual host does without it.
const MAX_QUEUES_WITH_HISTORY: usize = 2_000;

impl Admin {
    pub(crate) async fn list_queues(&self, vhost: &str) -> Result<Vec<ListedQueue>> {
        let api = Api::new(self, &Deployment::default(), OPERATION)?;
        let found = queues(&api, vhost, &format!("columns={COLUMNS}")).await?;
        let history = match found.len() {
            ..=MAX_QUEUES_WITH_HISTORY => or_empty(history(&api, vhost).await, "the history of the queues"),
            _ => Vec::new(),
        };
        let regular = or_empty(all(&api, "policies", vhost).await, "the policies");
        let operator = or_empty(all(&api, "operator-policies", vhost).await, "the operator policies");
        let now = self.clock.wall().duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut listed = read(&found, &history, &Policies::new(&regular, &operator), now);
        add_parking_queues(&api, vhost, &found, &mut listed).await;
        Ok(listed)
    }
}

/// Asks for the exchanges and the bindings only if a queue dead-letters through them.
async fn add_parking_queues(api: &Api, vhost: &str, found: &[Value], listed: &mut [ListedQueue]) {
    let mut host = VirtualHost::new(found);
    if listed.iter().any(|queue| host.has_named_exchange(&queue.name)) {
        let routes = tokio::try_join!(all(api, "exchanges", vhost), all(api, "bindings", vhost));
        let (exchanges, bindings) = or_empty(routes, "the bindings");
        host.add_routes(&exchanges, &bindings);
    }
    for ListedQueue { name, report, .. } in listed {
        if let Some(report) = report {
            report.behind_exchange = host.parking_queue(name);
        }
    }
}

async fn queues(api: &Api, vhost: &str, query: &str) -> Result<Vec<Value>> {
    let mut found = Vec::new();
    for number in 1.. {
        let query = format!("page={number}&page_size=500&{query}");
        let mut page = api.get_with(&["queues", vhost], Some(&query)).await?.ok_or_else(|| {
            let text = format!(
                "the management API cannot find virtual host {vhost:?}; check that its URL and the broker \
                 URL point to the same cluster"
            );
            Error::new(ErrorKind::Refused, OPERATION).with_message(text).with_transient(false)
        })?;
        found.append(page.get_mut("items").and_then(Value::as_array_mut).unwrap_or(&mut Vec::new()));
        if page["page_count"].as_u64().is_none_or(|count| count <= number) {
            break;
        }
    }
    Ok(found)
}

/// Needs a request of its own, because with these parameters the broker replaces each number by its last full sample.
async fn history(api: &Api, vhost: &str) -> Result<Vec<Value>> {
    let step = Step::LENGTH.as_secs();
    let query = format!(
        "msg_rates_age={HISTORY_SECONDS}&msg_rates_incr={step}&lengths_age={HISTORY_SECONDS}&lengths_incr={step}\
         &columns={HISTORY_COLUMNS}"
    );
    queues(api, vhost, &query).await
}

async fn all(api: &Api, kind: &str, vhost: &str) -> Result<Vec<Value>> {
    match api.get(&[kind, vhost]).await? {
        Some(Value::Array(objects)) => Ok(objects),
        _ => Ok(Vec::new()),
    }
}

/// The list of queues is useful without this fact.
fn or_empty<T: Default>(result: Result<T>, fact: &'static str) -> T {
    result.unwrap_or_else(|error| {
        tracing::debug!(target: "windlass::overview", fact, error = %Escaped(Chain(&error)), "a fact is unknown");
        T::default()
    })
}
