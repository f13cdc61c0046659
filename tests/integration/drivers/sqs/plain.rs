//! Queues that the SDK alone creates and uses, as another program would.

use std::collections::HashSet;

use aws_sdk_sqs::Client;
use aws_sdk_sqs::operation::send_message::builders::SendMessageFluentBuilder;
use aws_sdk_sqs::types::Message;
use serde_json::json;

use crate::support::until_some;
use crate::{config, shared_server};

pub(crate) struct Plain {
    client: Client,
    port: u16,
    pub(crate) name: String,
    pub(crate) url: String,
}

impl Plain {
    pub(crate) async fn new(name: &str) -> Self {
        Self::with(name, &[]).await
    }

    pub(crate) async fn with(name: &str, attributes: &[(&str, &str)]) -> Self {
        Self::on(shared_server().await, name, attributes).await
    }

    pub(crate) async fn on(port: u16, name: &str, attributes: &[(&str, &str)]) -> Self {
        let client = Client::new(&config(port));
        let mut request = client.create_queue().queue_name(name);
        for (name, value) in
            attributes.iter().chain(name.ends_with(".fifo").then_some(&("FifoQueue", "true")))
        {
            request = request.attributes((*name).into(), *value);
        }
        Self { url: request.send().await.unwrap().queue_url.unwrap(), name: name.to_owned(), client, port }
    }

    pub(crate) async fn with_policy(name: &str, target: &Self, receives: u32) -> Self {
        let policy = json!({ "deadLetterTargetArn": target.arn(), "maxReceiveCount": receives });
        Self::on(target.port, name, &[("RedrivePolicy", &policy.to_string())]).await
    }

    pub(crate) async fn set(&self, name: &str, value: &str) {
        let request = self.client.set_queue_attributes().queue_url(&self.url);
        request.attributes(name.into(), value).send().await.unwrap();
    }

    pub(crate) async fn set_policy(&self, target: &Self, receives: u32) {
        let policy = json!({ "deadLetterTargetArn": target.arn(), "maxReceiveCount": receives });
        self.set("RedrivePolicy", &policy.to_string()).await;
    }

    pub(crate) fn arn(&self) -> String {
        format!("arn:aws:sqs:us-east-1:000000000000:{}", self.name)
    }

    pub(crate) fn message(&self, body: &str) -> SendMessageFluentBuilder {
        self.client.send_message().queue_url(&self.url).message_body(body)
    }

    pub(crate) async fn send(&self, body: &str) {
        self.message(body).send().await.unwrap();
    }

    async fn try_peek(&self) -> Option<Message> {
        let request = self.client.receive_message().queue_url(&self.url).visibility_timeout(0);
        request.message_attribute_names("All").send().await.unwrap().messages?.pop()
    }

    /// Receives a message, and leaves it visible.
    pub(crate) async fn peek(&self) -> Message {
        until_some("a message arrives", || self.try_peek()).await
    }

    /// Receives messages until the redrive policy has moved them all.
    pub(crate) async fn exhaust(&self) {
        while self.try_peek().await.is_some() {}
    }

    /// Receives all messages, and leaves them in flight.
    pub(crate) async fn take_bodies(&self) -> HashSet<String> {
        let request = self.client.receive_message().queue_url(&self.url).max_number_of_messages(10);
        let (request, mut bodies) = (request.visibility_timeout(600), HashSet::new());
        loop {
            let messages = request.clone().send().await.unwrap().messages.unwrap_or_default();
            if messages.is_empty() {
                return bodies;
            }
            bodies.extend(messages.into_iter().filter_map(|message| message.body));
        }
    }

    /// Returns the number of messages in any state.
    pub(crate) async fn count(&self) -> u64 {
        let request = self.client.get_queue_attributes().queue_url(&self.url).attribute_names("All".into());
        let all = request.send().await.unwrap().attributes.unwrap();
        let counts = all.iter().filter(|(name, _)| name.as_str().starts_with("ApproximateNumberOfMessages"));
        counts.map(|(_, count)| count.parse::<u64>().unwrap()).sum()
    }
}
