//! Finds the queues that a pattern matches.
//!
//! `shop.pay.eu.retry` can have the retries of the group `eu`, or the records of another program. The headers of its
//! first record decide. While such a topic is empty, there is nothing to read, so each search checks it again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use regex_lite::Regex;

use super::LOG;
use super::browse::Reader;
use super::clients::{Clients, Inspector};
use super::names::{Role, Selection, Topic, is_topic_and_group};
use crate::codec::queue::origin_of;
use crate::error::{Chain, ErrorKind, Escaped, Result};
use crate::source::SourceOptions;

/// The results of earlier searches, so that each topic is read once, and gets one warning.
#[derive(Default)]
pub(super) struct Patterns {
    /// For each topic whose first record was read, true if that was a retry or a dead letter.
    has_copies: Mutex<BTreeMap<String, bool>>,
    /// The topics that a warning has named, because a pattern leaves them out.
    left_out: Mutex<BTreeSet<String>>,
}

impl Patterns {
    /// Returns the queues that a name stands for now.
    pub(super) async fn select(
        self: &Arc<Self>,
        clients: &Arc<Clients>,
        selection: &Selection,
        options: &SourceOptions,
    ) -> Result<BTreeSet<String>> {
        match selection {
            Selection::List(queues) => Ok(queues.clone()),
            Selection::Pattern(pattern) => self.find(clients, pattern, options).await,
        }
    }

    /// Returns the queues that match now. Retry and dead-letter topics never do.
    async fn find(
        self: &Arc<Self>,
        clients: &Arc<Clients>,
        pattern: &Regex,
        options: &SourceOptions,
    ) -> Result<BTreeSet<String>> {
        let names = &clients.cluster.options.names;
        let topics = clients.publisher.list_topics().await?;
        self.has_copies.lock().retain(|topic, _| topics.contains(topic));
        for topic in
            colliding_topics(pattern, &topics).into_iter().filter(|topic| self.is_first_mention(topic))
        {
            tracing::warn!(
                target: LOG, topic,
                "skipping a topic that matches the pattern, because its name ends with `.dlq`, like a dead-letter \
                 topic; to consume it, open a separate source for \"{}:topic\"",
                Escaped(&topic)
            );
        }

        // librdkafka needs some group to read, although it does not join it.
        let group = names.group_of(options).unwrap_or("windlass").to_owned();
        let mut own = BTreeSet::from_iter(topics.iter().map(|topic| names.derive(topic, &group, "retry")));
        own.extend(options.dead_letter_queue.clone().filter(|_| options.dead_letter_broker().is_none()));
        let (unclear, mut queues): (BTreeSet<_>, _) = topics
            .iter()
            .filter(|topic| pattern.is_match(topic) && !names.is_reserved(topic) && !own.contains(*topic))
            .cloned()
            .partition(|topic| names.may_have_retries(topic, &topics));
        let patterns = Arc::clone(self);
        let found = clients.inspect("find topic", move |inspector| {
            for topic in unclear {
                if patterns.is_queue(inspector, &topic, &group)? {
                    queues.insert(topic);
                }
            }
            Ok(queues)
        });
        found.await
    }

    fn is_first_mention(&self, topic: &str) -> bool {
        self.left_out.lock().insert(topic.into())
    }

    /// Returns true if a topic that is named like a retry topic has ordinary records. Blocks.
    fn is_queue(&self, inspector: Inspector<'_>, name: &str, group: &str) -> Result<bool> {
        if let Some(has_copies) = self.has_copies.lock().get(name) {
            return Ok(!has_copies);
        }
        let topic = Topic {
            name: name.into(),
            role: Role::Main,
            group: group.into(),
            owner: String::new(),
            origin: name.into(),
        };
        match (Reader { inspector: inspector.once(), topic: &topic }).starts_with_copy() {
            Ok(Some(has_copies)) => {
                self.has_copies.lock().insert(name.into(), has_copies);
                return Ok(!has_copies);
            }
            Ok(None) => {}
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) if inspector.stop.is_cancelled() => return Err(error),
            Err(error) if self.is_first_mention(name) => tracing::warn!(
                target: LOG, topic = name, error = %Escaped(Chain(&error)),
                "a topic that matches the pattern is not being consumed yet, because windlass failed to check \
                 whether it is a retry topic; retrying at the next metadata refresh"
            ),
            Err(error) => {
                tracing::debug!(target: LOG, topic = name, error = %Escaped(Chain(&error)), "cannot read")
            }
        }
        Ok(false)
    }
}

/// Returns the topics that a pattern leaves out only because of the end of their names, and that are not ours.
fn colliding_topics<'a>(pattern: &Regex, topics: &'a BTreeSet<String>) -> Vec<&'a str> {
    let collides = |topic: &&str| {
        pattern.is_match(topic) && origin_of(topic).is_some_and(|origin| !is_topic_and_group(origin, topics))
    };
    topics.iter().map(String::as_str).filter(collides).collect()
}
