//! The description of a deployment, and the rules that need no broker.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::{Map, Value};

use super::Hidden;
use super::queue_type::QueueType;
use crate::codec::queue::{check_name, is_dead_letter_queue};
use crate::error::{Error, ErrorKind, Result};

/// The longest age that RabbitMQ accepts, 10 years.
const MAX_AGE_DAYS: u32 = 3650;

/// The keys of a queue's policy that lead its dead letters safely to `<queue>.dlq`. `queue_with_dead_letters` in
/// `plan.rs` sets them, and would let the deployment's further keys replace them, so `check` refuses them there.
const OWN_KEYS: [&str; 4] =
    ["dead-letter-exchange", "dead-letter-routing-key", "dead-letter-strategy", "overflow"];

/// The queues, the topics and the user of a service on RabbitMQ.
///
/// The [module page](super) shows one in code and one as a file.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Deployment {
    pub(super) vhost: String,
    pub(super) user: Option<Hidden>,
    #[serde(skip)]
    pub(super) password: Option<Hidden>,
    pub(super) permissions: Permissions,
    pub(super) topics: BTreeSet<String>,
    /// Further keys for the policy of each queue.
    pub(super) queues: BTreeMap<String, Map<String, Value>>,
    pub(super) dead_letter_exchange: String,
    pub(super) dead_letter_max_age_days: Option<u32>,
    pub(super) dead_letter_max_messages: Option<u32>,
}

/// The names in the virtual host that the user can use, as regular expressions.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Permissions {
    pub(super) configure: String,
    pub(super) write: String,
    pub(super) read: String,
}

impl Default for Permissions {
    fn default() -> Self {
        let [configure, write, read] = [".*"; 3].map(str::to_owned);
        Self { configure, write, read }
    }
}

/// An empty deployment in the virtual host `/`.
impl Default for Deployment {
    fn default() -> Self {
        Self {
            vhost: "/".to_owned(),
            user: None,
            password: None,
            permissions: Permissions::default(),
            topics: BTreeSet::new(),
            queues: BTreeMap::new(),
            dead_letter_exchange: "dead-letters".to_owned(),
            dead_letter_max_age_days: None,
            dead_letter_max_messages: None,
        }
    }
}

impl Deployment {
    /// Creates an empty deployment in this virtual host.
    pub fn new(vhost: impl Into<String>) -> Self {
        Self { vhost: vhost.into(), ..Self::default() }
    }

    /// Adds the user that services log in as. Default: none.
    #[must_use]
    pub fn user(mut self, name: impl Into<String>) -> Self {
        self.user = Some(Hidden(name.into()));
        self
    }

    /// Sets the password of the user. Only a new user needs it: by default, an existing one keeps its password.
    #[must_use]
    pub fn password(mut self, password: impl Into<String>) -> Self {
        self.password = Some(Hidden(password.into()));
        self
    }

    /// Sets which names the user can create, publish to and consume, as regular expressions. Default: all names in the
    /// virtual host, because consumers create wait queues for retries.
    #[must_use]
    pub fn permissions(
        mut self,
        configure: impl Into<String>,
        write: impl Into<String>,
        read: impl Into<String>,
    ) -> Self {
        self.permissions =
            Permissions { configure: configure.into(), write: write.into(), read: read.into() };
        self
    }

    /// Adds a topic: an exchange of the type `fanout`, which copies each message to all subscribers.
    #[must_use]
    pub fn topic(mut self, name: impl Into<String>) -> Self {
        self.topics.insert(name.into());
        self
    }

    /// Adds a queue and its dead-letter queue `<name>.dlq`.
    #[must_use]
    pub fn queue(mut self, name: impl Into<String>) -> Self {
        self.queues.entry(name.into()).or_default();
        self
    }

    /// Adds a queue if it is new, and a key to its policy, such as `max-length`. A full queue refuses new messages.
    ///
    /// RabbitMQ applies only one policy to a queue, so add the keys of your other policies here.
    #[must_use]
    pub fn queue_policy(
        mut self,
        queue: impl Into<String>,
        key: impl Into<String>,
        value: impl Into<Value>,
    ) -> Self {
        self.queues.entry(queue.into()).or_default().insert(key.into(), value.into());
        self
    }

    /// Sets the name of the exchange for dead letters. Default: `dead-letters`.
    ///
    /// Only queues without a dead-letter exchange in their arguments use it. New queues reach `<queue>.dlq` directly.
    #[must_use]
    pub fn dead_letter_exchange(mut self, name: impl Into<String>) -> Self {
        self.dead_letter_exchange = name.into();
        self
    }

    /// Sets how long a dead letter is kept, from 1 to 3650 days. Default: no limit.
    ///
    /// RabbitMQ drops older ones without notice.
    #[must_use]
    pub fn dead_letter_max_age_days(mut self, days: u32) -> Self {
        self.dead_letter_max_age_days = Some(days);
        self
    }

    /// Sets how many dead letters each dead-letter queue keeps, at least 1. Default: no limit.
    ///
    /// When there are more, RabbitMQ drops the ones that it would deliver next, without notice. These are the oldest, but
    /// from RabbitMQ 4.0 on, those with a high priority can go first.
    #[must_use]
    pub fn dead_letter_max_messages(mut self, messages: u32) -> Self {
        self.dead_letter_max_messages = Some(messages);
        self
    }

    /// Moves a deployment from the default virtual host to this one. If it names another one, returns that as the error.
    pub(crate) fn in_vhost(self, vhost: &str) -> Result<Self, String> {
        if self.vhost != vhost && self.vhost != Self::default().vhost {
            return Err(self.vhost);
        }
        Ok(Self { vhost: vhost.to_owned(), ..self })
    }

    /// Returns the parts that a connection needs: the virtual host, and the user with its permissions.
    pub(crate) fn access(&self) -> Self {
        Self { topics: BTreeSet::new(), queues: BTreeMap::new(), ..self.clone() }
    }

    /// Returns an error for values that the broker would refuse, or that would lose messages.
    pub(crate) fn check(&self, operation: &'static str) -> Result<()> {
        let invalid = |text: String| Err(Error::new(ErrorKind::Invalid, operation).with_message(text));
        let exchanges = self.topics.iter().chain([&self.dead_letter_exchange]);
        for name in exchanges.chain(self.queues.keys()).chain([&self.vhost]) {
            check_name(operation, name)?;
            // A name becomes a segment of a URL path, where `.` and `..` mean directories. RabbitMQ reserves `amq.`.
            if matches!(name.as_str(), "." | "..") || name.starts_with("amq.") {
                return invalid(format!(
                    "the name {name:?} cannot be used on RabbitMQ; choose a name that \
                    does not start with `amq.`, and is not `.` or `..`"
                ));
            }
        }
        if self.topics.contains(&self.dead_letter_exchange) {
            return invalid(format!(
                "{:?} is used both as a topic and as the `dead_letter_exchange`; rename one of them",
                self.dead_letter_exchange
            ));
        }
        for (queue, policy) in &self.queues {
            if is_dead_letter_queue(queue) {
                return invalid(format!(
                    "queue {queue:?} is a dead-letter queue, and those are created automatically; remove it \
                     from the `Deployment`"
                ));
            }
            if let Some(key) = OWN_KEYS.into_iter().find(|key| policy.contains_key(*key)) {
                return invalid(format!(
                    "`{key}` cannot be set for queue {queue:?}, because windlass sets it; remove that \
                     setting from the `Deployment`"
                ));
            }
            if let Some(key) = policy.keys().find(|key| !QueueType::Quorum.supports(key)) {
                return invalid(format!(
                    "`{key}` cannot be set for queue {queue:?}, because RabbitMQ would then ignore the whole \
                     policy of that quorum queue; remove that setting from the `Deployment`"
                ));
            }
        }
        if let Some(user) = &self.user
            && (user.0.chars().any(char::is_control) || matches!(user.0.as_str(), "" | "." | ".."))
        {
            return invalid(
                "`user` must not be empty, `.` or `..`, and must not contain control characters".to_owned(),
            );
        }
        if self.user.is_none() && self.password.is_some() {
            return invalid("a password is set, but `user` is not; set both or neither".to_owned());
        }
        if self.dead_letter_max_age_days.is_some_and(|days| !(1..=MAX_AGE_DAYS).contains(&days)) {
            return invalid(format!("`dead_letter_max_age_days` must be from 1 to {MAX_AGE_DAYS}"));
        }
        if self.dead_letter_max_messages == Some(0) {
            return invalid("`dead_letter_max_messages` must be at least 1".to_owned());
        }
        Ok(())
    }
}
