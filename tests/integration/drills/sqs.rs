//! The events of SQS. A gateway in front of the simulator plays those that only Amazon's service has.

#[allow(dead_code)] // the tests of the driver use the rest
#[path = "../drivers/sqs/gateway.rs"]
mod gateway;

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use aws_sdk_sqs::Client;
use aws_sdk_sqs::config::{BehaviorVersion, Credentials, Region};
use serde_json::json;
use windlass::clock::{Clock, SystemClock};

use self::gateway::{Call, Gateway, Rule, error};
use crate::drill::{Drill, LEASE, Load, QUEUE};
use crate::server;
use crate::support::{Logs, Proxy, Server, until};
use crate::table::drills;

drills! {
    "SQS", logs;
    long late_start "the service starts before its broker" => start_late(logs);
    long restart "the server crashes and restarts" => disconnect(logs, Load::Busy);
    long idle_restart "the same, while idle" => disconnect(logs, Load::Idle);
    long freeze "the server freezes" => freeze_server(logs);
    long permission "a permission goes and returns" => revoke(logs);
    long emptied "an operator empties the queue" => empty(logs);
    long recreated "the queue is deleted and created again" => recreate(logs);
    long throttled "all requests are throttled" => throttle(logs);
    long internal_errors "all requests fail with an internal error" => fail(logs, 500, "InternalError");
    long lost_replies "every third request fails after it took effect" => go_on(logs, lose_replies());
    long partial_batches "parts of batches fail" => go_on(logs, fail_entries());
    long stale_servers "some receives find nothing, and some deletes have no effect" => go_on(logs, lag());
    long inconsistent "a new queue is unknown for a while" => learn_late(logs);
    long expired "the credentials expire, and are renewed" => fail(logs, 403, "ExpiredToken");
    long quota "the limit of messages in flight is reached" => reach_quota(logs);
    long policy "an operator edits the redrive policy" => edit_policy(logs);
}

type Fault = Box<dyn FnMut(&Call) -> Rule + Send>;

/// The simulator, behind a gateway whose fault can change.
struct Sqs {
    server: Server,
    gateway: Gateway,
    fault: Arc<Mutex<Fault>>,
}

impl Sqs {
    async fn start() -> Self {
        let server = Server::start("SQS_SERVER", &[]).await;
        let fault: Arc<Mutex<Fault>> = Arc::new(Mutex::new(Box::new(|_| Rule::Pass)));
        let current = Arc::clone(&fault);
        let gateway = Gateway::before(server.port(), move |call| current.lock().unwrap()(call)).await;
        Self { server, gateway, fault }
    }

    async fn with_drill(logs: &Logs) -> (Self, Drill) {
        let sqs = Self::start().await;
        let drill = Drill::start(&url(sqs.gateway.port), logs, Load::Busy).await;
        (sqs, drill)
    }

    fn set(&self, fault: impl FnMut(&Call) -> Rule + Send + 'static) {
        *self.fault.lock().unwrap() = Box::new(fault);
    }

    fn heal(&self) {
        self.set(|_| Rule::Pass);
    }

    /// Returns the client of an operator, and the URL of the queue.
    async fn operator(&self) -> (Client, String) {
        let config = aws_sdk_sqs::Config::builder()
            .behavior_version(BehaviorVersion::latest())
            .region(Region::new("us-east-1"))
            .endpoint_url(format!("http://127.0.0.1:{}", self.server.port()))
            .credentials_provider(Credentials::new("test", "test", None, None, "test"))
            .http_client(aws_smithy_http_client::Builder::new().build_http());
        let client = Client::from_conf(config.build());
        let url = client.get_queue_url().queue_name(QUEUE).send().await.unwrap().queue_url.unwrap();
        (client, url)
    }
}

fn url(port: u16) -> String {
    format!("sqs://test:test@us-east-1?endpoint=http://127.0.0.1:{port}&{LEASE}")
}

async fn start_late(logs: &Logs) -> String {
    let server = Server::start("SQS_SERVER", &[]).await;
    server::late_start(&server, &url(server.port()), logs).await
}

async fn freeze_server(logs: &Logs) -> String {
    let server = Server::start("SQS_SERVER", &[]).await;
    server::freeze(&server, &url(server.port()), logs).await
}

/// A simulator would forget its messages, so only its connections end.
async fn disconnect(logs: &Logs, load: Load) -> String {
    let server = Server::start("SQS_SERVER", &[]).await;
    let proxy = Proxy::start(server.port());
    let mut drill = Drill::start(&url(proxy.port()), logs, load).await;
    let crash = async {
        proxy.refuse(true).await;
        proxy.cut().await;
    };
    drill.stops(crash).await;
    proxy.refuse(false).await;
    drill.finish().await
}

async fn revoke(logs: &Logs) -> String {
    let (sqs, mut drill) = Sqs::with_drill(logs).await;
    let deny = |call: &Call| match &*call.action {
        "DeleteMessageBatch" => Rule::Reply(error(403, "AccessDenied")),
        _ => Rule::Pass,
    };
    drill.stops(async { sqs.set(deny) }).await;
    drill.names("AccessDenied").await;
    sqs.set(|_| Rule::Reply(error(403, "AccessDenied")));
    drill.refuses("AccessDenied").await;
    sqs.heal();
    drill.finish().await
}

async fn empty(logs: &Logs) -> String {
    let (sqs, mut drill) = Sqs::with_drill(logs).await;
    let (client, url) = sqs.operator().await;
    client.purge_queue().queue_url(url).send().await.unwrap();
    drill.may_have_lost();
    drill.finish().await
}

async fn recreate(logs: &Logs) -> String {
    let (sqs, mut drill) = Sqs::with_drill(logs).await;
    let (client, url) = sqs.operator().await;
    drill.stops(async { drop(client.delete_queue().queue_url(url).send().await.unwrap()) }).await;
    drill.names("does not exist").await;
    drill.may_have_lost();
    // The simulator would give the queue another URL if the request did not pass the gateway.
    drill.broker.create_queue(QUEUE).await.unwrap();
    drill.finish().await
}

async fn throttle(logs: &Logs) -> String {
    let (sqs, mut drill) = Sqs::with_drill(logs).await;
    drill.stops(async { sqs.set(|_| Rule::Reply(error(400, "RequestThrottled"))) }).await;
    drill.names("RequestThrottled").await;
    drill.refuses("RequestThrottled").await;
    sqs.heal();
    drill.finish().await
}

async fn fail(logs: &Logs, status: u16, code: &'static str) -> String {
    let (sqs, mut drill) = Sqs::with_drill(logs).await;
    drill.stops(async { sqs.set(move |_| Rule::Reply(error(status, code))) }).await;
    drill.names(code).await;
    sqs.heal();
    drill.finish().await
}

/// Lets a fault last for 200 deletes, during a backlog.
async fn go_on(logs: &Logs, fault: impl FnMut(&Call) -> Rule + Send + 'static) -> String {
    let (sqs, drill) = Sqs::with_drill(logs).await;
    let backlog = drill.add_backlog().await;
    let deletes = || sqs.gateway.calls("DeleteMessageBatch").len();
    let before = deletes();
    sqs.set(fault);
    until("messages are handled despite the fault", async || deletes() >= before + 200).await;
    sqs.heal();
    drill.until_handled(backlog).await;
    drill.finish().await
}

fn lose_replies() -> impl FnMut(&Call) -> Rule {
    let mut counts = HashMap::<String, u32>::new();
    move |call| {
        let count = counts.entry(call.action.clone()).or_default();
        *count += 1;
        match *count % 3 {
            0 => Rule::Replace(Box::new(|_| error(500, "InternalError"))),
            _ => Rule::Pass,
        }
    }
}

/// Fails the first entry of every other batch, without carrying it out.
fn fail_entries() -> impl FnMut(&Call) -> Rule {
    let mut fails = false;
    move |call| {
        let Some((first, others)) = call.input["Entries"].as_array().and_then(|all| all.split_first()) else {
            return Rule::Pass;
        };
        fails = !fails;
        let failed = json!([{ "Id": first["Id"], "SenderFault": false, "Code": "InternalError" }]);
        match others {
            _ if !fails => Rule::Pass,
            [] => Rule::Reply((200, json!({ "Successful": [], "Failed": failed }).to_string())),
            _ => {
                let input = json!({ "QueueUrl": call.input["QueueUrl"], "Entries": others });
                Rule::Instead(input, Box::new(Rule::edit(move |reply| reply["Failed"] = failed)))
            }
        }
    }
}

/// Lets every fifth request reach a server that does not have the messages.
fn lag() -> impl FnMut(&Call) -> Rule {
    let mut count = 0;
    move |call| {
        count += 1;
        match (&*call.action, call.input["Entries"].as_array()) {
            _ if count % 5 != 0 => Rule::Pass,
            ("ReceiveMessage", _) => Rule::Reply((200, "{}".into())),
            ("DeleteMessageBatch", Some(entries)) => {
                let ids = Vec::from_iter(entries.iter().map(|entry| json!({ "Id": entry["Id"] })));
                Rule::Reply((200, json!({ "Successful": ids, "Failed": [] }).to_string()))
            }
            _ => Rule::Pass,
        }
    }
}

/// For 3 s, two of three requests reach a server that does not know the queue.
async fn learn_late(logs: &Logs) -> String {
    let (sqs, mut known_from, mut count) = (Sqs::start().await, HashMap::new(), 0);
    sqs.set(move |call| {
        let now = SystemClock.now();
        count += 1;
        if call.action == "CreateQueue" {
            known_from.insert(call.queue().to_owned(), now + Duration::from_secs(3));
        } else if count % 3 != 0 && known_from.get(call.queue()) > Some(&now) {
            return Rule::Reply(error(400, "QueueDoesNotExist"));
        }
        Rule::Pass
    });
    let seen = Drill::start(&url(sqs.gateway.port), logs, Load::Busy).await.finish().await;
    assert_eq!(logs.count("does not exist"), 0, "{}", logs.text());
    seen
}

async fn reach_quota(logs: &Logs) -> String {
    let sqs = Sqs::start().await;
    // A minute of traffic would be a backlog for more than the time limit.
    let mut drill = Drill::start(&url(sqs.gateway.port), logs, Load::Idle).await;
    sqs.set(Rule::at_quota);
    let broker = drill.broker.clone();
    // A long poll that has passed the gateway takes the first message.
    let publishing = async {
        until("a message waits", async || {
            broker.publish(QUEUE, "0").await.unwrap();
            broker.stats(QUEUE).await.unwrap().ready > 1
        })
        .await;
    };
    drill.warns(publishing).await;
    until("the cause is named", async || logs.count("messages are in flight") > 0).await;
    sqs.heal();
    drill.finish().await
}

async fn edit_policy(logs: &Logs) -> String {
    let (sqs, mut drill) = Sqs::with_drill(logs).await;
    let (client, url) = sqs.operator().await;
    let target = format!("arn:aws:sqs:us-east-1:000000000000:{QUEUE}-dlq");
    let policy = json!({ "deadLetterTargetArn": target, "maxReceiveCount": 3 }).to_string();
    let edit = client.set_queue_attributes().queue_url(url).attributes("RedrivePolicy".into(), policy);
    drill.warns(async { drop(edit.send().await.unwrap()) }).await;
    until("the cause is named", async || logs.count("maxReceiveCount") == 1).await;
    drill.finish().await
}
