//! A gateway in front of the simulator. It records requests, and plays the parts of AWS that the simulator lacks.

use std::sync::{Arc, Mutex};

use axum::Router;
use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use serde_json::{Value, json};
use windlass::Broker;

use crate::support::serve;
use crate::{broker, shared_server};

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
    /// Replies without the simulator.
    Reply(Reply),
    /// Passes the request, and replaces the reply.
    Replace(Box<dyn FnOnce(Value) -> Reply + Send>),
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
    pub(crate) async fn start(rule: impl FnMut(&Call) -> Rule + Send + 'static) -> Self {
        let (rule, calls) = (Arc::new(Mutex::new(rule)), Arc::new(Mutex::new(Vec::new())));
        let (seen, simulator) = (Arc::clone(&calls), shared_server().await);
        let handle = move |headers: HeaderMap, body: Bytes| async move {
            let call = Call {
                action: headers["x-amz-target"].to_str().unwrap().replace("AmazonSQS.", ""),
                input: serde_json::from_slice(&body).unwrap(),
                authorization: headers["authorization"].to_str().unwrap().to_owned(),
            };
            let rule = rule.lock().unwrap()(&call);
            seen.lock().unwrap().push(call);
            let passed = pass(simulator, headers, body);
            let (status, text) = match rule {
                Rule::Pass => passed.await,
                Rule::Reply(reply) => reply,
                Rule::Replace(replace) => replace(serde_json::from_str(&passed.await.1).unwrap()),
            };
            (StatusCode::from_u16(status).unwrap(), [("content-type", JSON)], text)
        };
        let url = serve(Router::new().fallback(handle)).await;
        Self { port: url.rsplit_once(':').unwrap().1.parse().unwrap(), calls }
    }

    pub(crate) async fn denying(is_denied: impl Fn(&Call) -> bool + Send + 'static) -> Self {
        let denial = || Rule::Reply(error(403, "AccessDeniedException"));
        Self::start(move |call| if is_denied(call) { denial() } else { Rule::Pass }).await
    }

    pub(crate) fn broker(&self) -> Broker {
        broker(self.port)
    }

    pub(crate) fn calls(&self, action: &str) -> Vec<Call> {
        self.calls.lock().unwrap().iter().filter(|call| call.action == action).cloned().collect()
    }
}

async fn pass(port: u16, headers: HeaderMap, body: Bytes) -> Reply {
    let tls = rustls::ClientConfig::builder().with_root_certificates(rustls::RootCertStore::empty());
    let client = reqwest::Client::builder().no_proxy().tls_backend_preconfigured(tls.with_no_client_auth());
    let request = client.build().unwrap().post(format!("http://127.0.0.1:{port}"));
    let response = request.headers(headers).body(body).send().await.unwrap();
    (response.status().as_u16(), response.text().await.unwrap())
}
