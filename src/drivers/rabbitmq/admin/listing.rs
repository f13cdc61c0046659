//! Lists the queues of a virtual host, with the numbers that AMQP does not reveal.
//!
//! It requests the queues, their recent history and the policies from the management API. [`read_reports`] then turns
//! that JSON into reports for the tools, without I/O.
//!
//! windlass keeps helper queues beside a queue, which are folded into its report instead of being listed:
//!
//! - A *wait queue* holds retries and delayed messages until they are due (see `delay.rs`). To retry over AMQP 0-9-1, a
//!   consumer publishes a copy there and acks the original, so the broker counts a retry as an ack.
//! - A *marker* is a queue that signals something. `<queue>.wait.failing` exists while consumers retry all their
//!   messages. The others are a lock, a sign of crashes, and a record of attempts (see `codec/queue.rs`).
//!
//! The broker's counters only grow. The *history* has a sample of each for every 5 s, and a *step* is the time between
//! two samples. Step 0 is the newest, and ends now.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::time::{Duration, UNIX_EPOCH};

use serde_json::Value;

use super::api::Api;
use super::parking::VirtualHost;
use super::policies::{Policies, is_own};
use super::{Admin, Deployment};
use crate::broker::backend::{Hazards, Purpose, Report, ReportedFlow, Retries, Step, Totals, WaitQueue};
use crate::broker::{ListedQueue, QueueStats};
use crate::codec::queue::{FAILING_MARKER, RETRY_MARKER, dead_letter_queue, is_marker};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

const OPERATION: &str = "list queues";

/// The fields of a queue that the API returns. Any other field reads as `Null`, without an error, so add each one that
/// this file, `policies.rs` or `parking.rs` reads.
const COLUMNS: &str = "name,type,arguments,effective_policy_definition,consumers,head_message_timestamp,\
    messages_ready,messages_unacknowledged,messages_delayed,messages_dlx,message_stats,policy,operator_policy";

/// The same for the history. `Described::growth` returns 0 for a counter that is not listed here.
const HISTORY_COLUMNS: &str = "name,messages_details.samples,message_stats.publish_details.samples,\
    message_stats.ack_details.samples,message_stats.deliver_no_ack_details.samples,\
    message_stats.get_no_ack_details.samples,message_stats.deliver_get_details.samples";

/// The length of the history. It must exceed the 150 s for which the marker of a failing queue can outlast an ack, and
/// the default time after which the tools call a queue stuck.
const HISTORY_SECONDS: u64 = 200;

/// The history costs the broker about five times as much as the list, so a larger virtual host does without it.
const MAX_QUEUES_WITH_HISTORY: usize = 2_000;

/// The counters of deliveries that have ended. A redelivery follows a requeue. It must stay last, because `[..3]` stands
/// for the messages that have left the queue.
const SETTLEMENTS: [&str; 4] = ["ack", "deliver_no_ack", "get_no_ack", "redeliver"];

/// The number of steps in a minute.
const MINUTE: usize = (60 / Step::LENGTH.as_secs()) as usize;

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
        let mut listed = read_reports(&found, &history, &Policies::new(&regular, &operator), now);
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

/// Turns an error into an empty result, because the list of queues is useful without this `fact`.
fn or_empty<T: Default>(result: Result<T>, fact: &'static str) -> T {
    result.unwrap_or_else(|error| {
        tracing::debug!(target: "windlass::overview", fact, error = %Escaped(Chain(&error)), "a fact is unknown");
        T::default()
    })
}

/// Returns the queues, each with its wait queues. `now` is the time since the Unix epoch.
///
/// A wait queue whose queue is gone is listed by itself, so that its messages stay visible.
fn read_reports(
    found: &[Value],
    history: &[Value],
    policies: &Policies<'_>,
    now: Duration,
) -> Vec<ListedQueue> {
    let history = history.iter().filter_map(|queue| Some((queue["name"].as_str()?, queue))).collect();
    let all = Vec::from_iter(found.iter().filter_map(|json| Described::new(json, &history)));
    let names: HashSet<_> = all.iter().map(|queue| queue.name).collect();
    let mut queues = Vec::new();
    let mut waits = HashMap::<_, Vec<_>>::new();
    for queue in all.into_iter().filter(|queue| !queue.is_marker()) {
        match queue.waits_for().filter(|target| names.contains(target)) {
            Some(target) => waits.entry(target).or_default().push(queue),
            None => queues.push(queue),
        }
    }
    let listed = queues.into_iter().map(|queue| {
        let mut waits = waits.remove(queue.name).unwrap_or_default();
        waits.sort_by_key(|wait| Reverse(wait.json["arguments"]["x-message-ttl"].as_u64()));
        let is_failing = names.contains(&*format!("{}{FAILING_MARKER}", queue.name));
        let has_dead_letter_queue = names.contains(&*dead_letter_queue(queue.name));
        let described = Vec::from_iter(waits.iter().map(|wait| wait.json));
        let hazards = policies.hazards(queue.json, &described, has_dead_letter_queue);
        let report = queue.report(&waits, is_failing, hazards, now);
        ListedQueue { report: Some(Box::new(report)), ..ListedQueue::new(queue.name) }
    });
    listed.collect()
}

/// A queue, as the management API describes it.
struct Described<'a> {
    name: &'a str,
    json: &'a Value,
    /// The same queue, with samples in place of its numbers. `Null` if those are unknown.
    history: &'a Value,
}

impl<'a> Described<'a> {
    fn new(json: &'a Value, history: &HashMap<&str, &'a Value>) -> Option<Self> {
        let name = json["name"].as_str()?;
        Some(Self { name, json, history: history.get(name).copied().unwrap_or(&Value::Null) })
    }

    fn number(&self, name: &str) -> Option<u64> {
        self.json[name].as_u64()
    }

    /// A counter is missing until its first event.
    fn counter(&self, name: &str) -> u64 {
        self.json["message_stats"][name].as_u64().unwrap_or(0)
    }

    /// Returns the number of steps in the history.
    fn depth(&self) -> usize {
        self.history["messages_details"]["samples"].as_array().map_or(0, Vec::len)
    }

    /// Returns the growth of a counter in a step. Samples are newest first, and the present value comes before them.
    ///
    /// A counter can have one sample fewer than the others. To take that for 0 would put its whole value into the last step.
    fn growth(&self, name: &str, step: usize) -> u64 {
        let samples = &self.history["message_stats"][format!("{name}_details")]["samples"];
        let sample = |index: usize| samples[index]["sample"].as_u64();
        let end = step.checked_sub(1).map_or(Some(self.counter(name)), sample);
        end.zip(sample(step)).map_or(0, |(end, start)| end.saturating_sub(start))
    }

    fn steps(&self, waits: &[Self]) -> Vec<Step> {
        let step = |step| Step {
            acked: SETTLEMENTS[..3].iter().map(|name| self.growth(name, step)).sum(),
            delivered: self.growth("deliver_get", step),
            published: self.growth("publish", step),
            delayed: waits.iter().map(|wait| wait.growth("publish", step)).sum(),
            backlog: self.history["messages_details"]["samples"][step]["sample"].as_u64().unwrap_or(0),
        };
        (0..self.depth()).map(step).collect()
    }

    /// Prefers the history, because the broker's own rate covers only the last 5 s.
    fn per_minute(&self, name: &str) -> u64 {
        if self.depth() >= MINUTE {
            return (0..MINUTE).map(|step| self.growth(name, step)).sum();
        }
        let rate = self.json["message_stats"][format!("{name}_details")]["rate"].as_f64();
        (rate.unwrap_or(0.0) * 60.0).round() as u64
    }

    /// Returns true if an argument or a policy has this setting.
    fn has(&self, setting: &str) -> bool {
        !self.json["arguments"][format!("x-{setting}")].is_null()
            || !self.json["effective_policy_definition"][setting].is_null()
    }

    /// Returns true for a marker, which is not listed. A program's queue could have such a name, so it must also expire
    /// and be empty, as markers are. Only the retry marker holds messages.
    fn is_marker(&self) -> bool {
        is_marker(self.name)
            && self.has("expires")
            && (self.number("messages_ready").unwrap_or(0) == 0 || self.name.ends_with(RETRY_MARKER))
    }

    /// Returns the queue to which a wait queue delivers, or `None` if this is no wait queue.
    ///
    /// The tools can delete the messages of a wait queue, and another program's queue can have such a name. So the
    /// arguments must be those that `delay.rs` sets, too: a TTL, and a dead-letter exchange with the name of the wait
    /// queue itself.
    fn waits_for(&self) -> Option<&'a str> {
        let (start, delay) = self.name.rsplit_once(".wait.")?;
        let arguments = &self.json["arguments"];
        if arguments["x-dead-letter-exchange"] == self.name && arguments["x-message-ttl"].is_u64() {
            return Some(start);
        }
        // Temporary wait queues, and those of stored formats 1 to 6, return a message through the default exchange.
        let is_temporary = delay.starts_with("v2-") && arguments["x-expires"].is_u64();
        let is_old = delay.parse::<u64>().is_ok_and(|millis| arguments["x-message-ttl"] == millis);
        let is_ours = (is_temporary || is_old) && arguments["x-dead-letter-exchange"] == "";
        arguments["x-dead-letter-routing-key"].as_str().filter(|target| is_ours && start.starts_with(target))
    }

    fn report(&self, waits: &[Self], is_failing: bool, hazards: Hazards, now: Duration) -> Report {
        let stats = self.number("messages_ready").map(|ready| QueueStats {
            ready,
            delayed: self.number("messages_delayed"),
            in_flight: self.number("messages_unacknowledged"),
        });
        let wait_queues = waits.iter().map(|wait| WaitQueue {
            name: wait.name.to_owned(),
            // The second number has those that are due, and that their queue has not accepted yet.
            messages: wait.number("messages_ready").unwrap_or(0) + wait.number("messages_dlx").unwrap_or(0),
        });
        // Publishers set this time. If one uses milliseconds, it lies in the future, and `checked_sub` makes the age
        // unknown.
        let published = self.number("head_message_timestamp").map(Duration::from_secs);
        Report {
            stats,
            oldest: published.and_then(|published| now.checked_sub(published)),
            has_consumers: self.number("consumers").map(|count| count > 0),
            totals: self.totals(waits, is_failing),
            steps: self.steps(waits),
            is_marked_failing: is_failing,
            purpose: self.purpose(),
            wait_queues: wait_queues.collect(),
            has_dead_letter_exchange: self.has("dead-letter-exchange"),
            behind_exchange: None,
            is_own: is_own(self.json),
            hazards,
        }
    }

    fn has_consumers(&self) -> bool {
        self.number("consumers") > Some(0)
    }

    fn purpose(&self) -> Purpose {
        if self.json["type"] == "stream" {
            Purpose::Log
        } else if self.has_consumers() || self.counter("ack") + self.counter("deliver_no_ack") > 0 {
            Purpose::Work
        } else if self.has("message-ttl") {
            Purpose::Timer
        } else {
            Purpose::Unread
        }
    }

    /// Returns the counters and the rates of a queue, or `None` if they would miss the work of its consumers.
    ///
    /// The broker counts a retry and a delayed publish alike, as a publish to a wait queue. Only a retry comes with an
    /// ack.
    ///
    /// | the queue | publishes to its wait queues count as | so they are |
    /// |---|---|---|
    /// | is marked as failing | retries | subtracted from the acks, because those messages have not left |
    /// | is not marked | retries or delayed publishes | added to the incoming rate, where a retry offsets its own ack |
    /// | has no wait queues | there are none | no matter: all retries are redeliveries |
    fn totals(&self, waits: &[Self], is_failing: bool) -> Option<Totals> {
        // The counters leave out other protocols than AMQP 0-9-1, and `rates_mode = none` turns them off.
        let sees_consumers = !self.has_consumers() || self.counter("deliver_get") > 0;
        if !sees_consumers || !self.json["message_stats"].is_object() || self.purpose() == Purpose::Log {
            return None;
        }
        let delayed: u64 = waits.iter().map(|wait| wait.counter("publish")).sum();
        let retried = delayed + self.counter("redeliver");
        let mut incoming = self.per_minute("publish");
        let mut outgoing: u64 = SETTLEMENTS[..3].iter().map(|name| self.per_minute(name)).sum();
        let delays: u64 = waits.iter().map(|wait| wait.per_minute("publish")).sum();
        let retries = if is_failing || waits.is_empty() {
            outgoing = outgoing.saturating_sub(delays);
            Retries::Counted(retried)
        } else {
            incoming += delays;
            Retries::OrDelays(retried)
        };
        let settled: u64 = SETTLEMENTS.iter().map(|name| self.counter(name)).sum();
        let reported = ReportedFlow {
            in_per_minute: incoming,
            out_per_minute: outgoing,
            retries_per_minute: if is_failing { delays } else { 0 },
            published: self.counter("publish"),
        };
        // `position` must change whenever a consumer works. No counter has the rejections, but each one makes room for a
        // further delivery, so the deliveries are added.
        let position = settled + self.counter("deliver_get");
        Some(Totals { reported: Some(reported), position: Some(position), ..Totals::new(settled, retries) })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_counter_that_lacks_its_oldest_sample_has_not_grown_there() {
        let samples = |count| json!({ "samples": vec![json!({ "sample": 1_000 }); count] });
        let queues = [json!({ "name": "orders", "message_stats": { "ack": 1_200 } })];
        let history = [json!({
            "name": "orders",
            "messages_details": samples(4),
            "message_stats": { "ack_details": samples(3) },
        })];
        let listed = read_reports(&queues, &history, &Policies::new(&[], &[]), Duration::ZERO);
        let steps = &listed[0].report.as_ref().unwrap().steps;
        assert_eq!(Vec::from_iter(steps.iter().map(|step| step.acked)), [200, 0, 0, 0]);
    }
}
