//! A gateway in front of the simulator. It records requests, and plays the parts of AWS that the simulator lacks.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::Router;
use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use serde_json::{Value, json};
use windlass::clock::{Clock, SystemClock};

use crate::support::{serve, tls_provider};

const JSON: &str = "application/x-amz-json-1.0";

#[derive(Clone)]
pub(crate) struct Call {
    pub(crate) action: String,
    pub(crate) input: Value,
    pub(crate) authorization: String,
}

impl Call {
    pub(crate) fn queue(&self) -> &str {
        let queue = self.input["QueueUrl"].as_str().or(self.input["QueueName"].as_str());
        queue.unwrap_or_default().rsplit('/').next().unwrap()
    }
}

/// A status and a body.
pub(crate) type Reply = (u16, String);

pub(crate) enum Rule {
    Pass,
    /// Passes the request at this time.
    PassAt(Instant),
    /// Replies without the simulator.
    Reply(Reply),
    /// Follows the rule with another input.
    Instead(Value, Box<Rule>),
    /// Replies to a receive as for an empty queue, after at most 2 s.
    Starve,
    /// Passes the request, and replaces the reply.
    Replace(Box<dyn FnOnce(Value) -> Reply + Send>),
}

impl Rule {
    /// Passes the request, and edits the reply.
    pub(crate) fn edit(edit: impl FnOnce(&mut Value) + Send + 'static) -> Self {
        Self::Replace(Box::new(|mut reply| {
            let status = if reply.get("__type").is_some() { 400 } else { 200 };
            if status == 200 {
                edit(&mut reply);
            }
            (status, reply.to_string())
        }))
    }

    /// Plays a queue that has reached its quota of messages in flight. SQS reports no error to a long poll.
    pub(crate) fn at_quota(call: &Call) -> Self {
        match &*call.action {
            "ReceiveMessage" => Self::Starve,
            "GetQueueAttributes" => Self::edit(|reply| {
                reply["Attributes"]["ApproximateNumberOfMessagesNotVisible"] = json!("119990");
            }),
            _ => Self::Pass,
        }
    }
}

pub(crate) fn error(status: u16, code: &str) -> Reply {
    let message = "User: arn:aws:iam::000000000000:user/alice has failed\nx-amz-security-token:session";
    (status, json!({ "__type": format!("com.amazonaws.sqs#{code}"), "message": message }).to_string())
}

pub(crate) fn html(status: u16) -> Reply {
    (status, "<html><body>A page of a gateway</body></html>".into())
}

pub(crate) struct Gateway {
    pub(crate) port: u16,
    calls: Arc<Mutex<Vec<Call>>>,
}

impl Gateway {
    pub(crate) async fn before(simulator: u16, rule: impl FnMut(&Call) -> Rule + Send + 'static) -> Self {
        let (rule, calls) = (Arc::new(Mutex::new(rule)), Arc::new(Mutex::new(Vec::new())));
        let seen = Arc::clone(&calls);
        let handle = move |headers: HeaderMap, body: Bytes| async move {
            let call = Call {
                action: headers["x-amz-target"].to_str().unwrap().replace("AmazonSQS.", ""),
                input: serde_json::from_slice(&body).unwrap(),
                authorization: headers["authorization"].to_str().unwrap().to_owned(),
            };
            let rule = rule.lock().unwrap()(&call);
            let wait = Duration::from_secs(call.input["WaitTimeSeconds"].as_u64().unwrap_or(0).min(2));
            seen.lock().unwrap().push(call);
            let (rule, body) = match rule {
                Rule::Instead(input, rule) => (*rule, input.to_string().into()),
                rule => (rule, body),
            };
            let passed = pass(simulator, headers, body);
            let (status, text) = match rule {
                Rule::Pass | Rule::Instead(..) => passed.await,
                Rule::PassAt(time) => {
                    SystemClock.sleep_until(time).await;
                    passed.await
                }
                Rule::Reply(reply) => reply,
                Rule::Starve => {
                    SystemClock.sleep(wait).await;
                    (200, "{}".into())
                }
                Rule::Replace(replace) => replace(match &*passed.await.1 {
                    "" => json!({}), // as ElasticMQ answers an action without a result
                    text => serde_json::from_str(text).unwrap(),
                }),
            };
            (StatusCode::from_u16(status).unwrap(), [("content-type", JSON)], text)
        };
        let url = serve(Router::new().fallback(handle)).await;
        Self { port: url.rsplit_once(':').unwrap().1.parse().unwrap(), calls }
    }

    pub(crate) fn calls(&self, action: &str) -> Vec<Call> {
        self.calls.lock().unwrap().iter().filter(|call| call.action == action).cloned().collect()
    }
}

async fn pass(port: u16, mut headers: HeaderMap, body: Bytes) -> Reply {
    headers.remove("content-length");
    let tls = rustls::ClientConfig::builder_with_provider(Arc::new(tls_provider()));
    let tls = tls
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(rustls::RootCertStore::empty());
    let client = reqwest::Client::builder().no_proxy().tls_backend_preconfigured(tls.with_no_client_auth());
    let request = client.build().unwrap().post(format!("http://127.0.0.1:{port}"));
    let response = request.headers(headers).body(body).send().await.unwrap();
    (response.status().as_u16(), response.text().await.unwrap())
}
