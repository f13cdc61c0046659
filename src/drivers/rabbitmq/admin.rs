//! Creates the queues of a service on RabbitMQ before the service connects.
//!
//! A [`Deployment`] describes a virtual host, its user, queues and topics. [`Admin`] compares it with the broker over
//! the management API and creates what is missing. Applying a deployment twice changes nothing.
//!
//! ```no_run
//! # async fn deploy(admin_password: String, service_password: String) -> windlass::Result<()> {
//! use windlass::admin::{Admin, Deployment};
//!
//! let deployment = Deployment::new("chat")
//!     .user("chat-service")
//!     .password(service_password)
//!     .queue("orders")
//!     .queue_policy("bills", "max-length", 50_000)
//!     .topic("prices");
//!
//! let admin = Admin::new("https://rabbit-1:15671", "admin", admin_password);
//! print!("{}", admin.plan(&deployment).await?); // changes nothing
//! print!("{}", admin.apply(&deployment).await?);
//! # Ok(())
//! # }
//! ```
//!
//! [`Deployment`] implements `Deserialize`, so `toml::from_str` reads the same deployment from a file. Every field has
//! a default, and unknown fields are errors. Set the password with [`Deployment::password`].
//!
//! ```
//! # let text = r#"
//! vhost = "chat"
//! user = "chat-service"
//! topics = ["prices"]
//! permissions = { configure = "^(orders|bills|prices)" } # also `write` and `read`; default: ".*"
//! dead_letter_max_age_days = 14 # default: no limit
//! dead_letter_max_messages = 500000 # default: no limit
//!
//! [queues]
//! orders = {}
//! bills = { max-length = 50000 } # further keys for the policy of the queue
//! # "#;
//! # #[cfg(feature = "cli")] let deployment: windlass::admin::Deployment = toml::from_str(text).unwrap();
//! # #[cfg(feature = "cli")] assert!(format!("{deployment:?}").contains("50000"));
//! ```
//!
//! A program that runs on several brokers passes both to [`Connector::admin`](crate::Connector::admin), and calls
//! [`create_queues`](crate::Broker::create_queues). The command `windlass create --admin-url` does the same. Both only
//! create what is missing.
//!
//! # What is created
//!
//! | for | on the broker |
//! |---|---|
//! | the deployment | a virtual host and, if there are queues, a direct exchange for dead letters |
//! | its `user` | a user with permissions in the virtual host |
//! | the login of [`Admin`] | all permissions in the virtual host, if it has none there |
//! | each topic | a durable fanout exchange |
//! | each queue | a durable quorum queue, the quorum queue `<queue>.dlq`, and a policy for each of them |
//!
//! A consumer moves dead letters to `<queue>.dlq` itself. RabbitMQ also moves messages there that expire, reach a limit,
//! or are rejected by another client. A new queue has the arguments of `create_queue` for that. For an existing one
//! without them, its policy does the same through the exchange.
//!
//! The policy of the dead-letter queue limits the age or the number of its messages only if the deployment asks for that.
//! At any other length limit, a new dead-letter queue refuses further letters.
//! By default, RabbitMQ 4 drops a message after 20 lost connections. These queues keep it.
//!
//! # Existing queues
//!
//! `apply` deletes no queue, exchange or user. It updates passwords, permissions and policies, so a lower
//! `dead_letter_max_messages` also deletes existing dead letters. A new `dead_letter_max_age_days` applies only to later
//! ones, because a quorum queue sets the expiry of a message when it arrives. The policies have the priority 100, and
//! displace those with a lower one.
//!
//! windlass 0.1 limited each dead-letter queue to 30 days and 100,000 messages by default. `apply`, `create_queues` and
//! `windlass create --admin-url` remove each of these two limits, unless the deployment asks for it. Dead letters that are
//! already in the queue still expire after their 30 days. To keep them, redrive or export them, or move them to another queue
//! and back.
//!
//! RabbitMQ cannot change the arguments of a queue or an exchange. Such a difference is one of the
//! [`conflicts`](Plan::conflicts).

mod api;
mod deployment;
mod listing;
mod parking;
mod plan;
mod policies;
mod queue_type;
mod retention;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;

pub use deployment::Deployment;
pub use plan::Plan;

pub(crate) use plan::Scope;

use self::api::Api;
use self::plan::Planner;
use crate::clock::{Clock, SystemClock};
use crate::error::{ErrorKind, Result};
use crate::precompiled::Precompiled;

const LOG: &str = "windlass::admin";

/// A limit that no message reaches. RabbitMQ 4 defaults to 20, and 3.10 refuses -1, which means no limit.
///
/// Keep it equal to `DELIVERY_LIMIT` in `broker/topology/standard.rs`. `policies::is_own` recognizes the queues of
/// `create_queue` by this value.
const DELIVERY_LIMIT: u32 = 1_000_000;

/// A user name or a password. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
struct Hidden(String);

impl fmt::Debug for Hidden {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[hidden]")
    }
}

/// The management API of a RabbitMQ cluster, and the login of an administrator.
///
/// Each call opens its own connection. `Debug`, errors and logs contain neither user names nor passwords.
#[derive(Clone)]
pub struct Admin {
    url: String,
    user: Hidden,
    password: Hidden,
    ca: Option<Vec<u8>>,
    client_certificate: Option<(Vec<u8>, Hidden)>,
    timeout: Duration,
    clock: Arc<dyn Clock>,
}

impl Admin {
    /// Creates a client for the API at `url`, such as `https://rabbit-1:15671`. For deployments, the user needs the tag
    /// `administrator`.
    pub fn new(url: impl Into<String>, user: impl Into<String>, password: impl Into<String>) -> Self {
        Self {
            url: url.into(),
            user: Hidden(user.into()),
            password: Hidden(password.into()),
            ca: None,
            client_certificate: None,
            timeout: Duration::from_secs(10),
            clock: Arc::new(SystemClock),
        }
    }

    /// Trusts these certificate authorities, in PEM format, in addition to those of the system.
    #[must_use]
    pub fn ca(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.ca = Some(pem.into());
        self
    }

    /// Sets the certificate and the key for brokers that demand one, both in PEM format.
    #[must_use]
    pub fn client_certificate(mut self, certificate: impl Into<Vec<u8>>, key: impl Into<String>) -> Self {
        self.client_certificate = Some((certificate.into(), Hidden(key.into())));
        self
    }

    /// Sets the timeout of each request. Default: 10 s.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Measures the timeout with this clock. For tests.
    #[must_use]
    pub fn clock(mut self, clock: impl Clock) -> Self {
        self.clock = Arc::new(clock);
        self
    }

    /// Returns the changes that [`apply`](Self::apply) would make. Changes nothing.
    ///
    /// # Errors
    ///
    /// - `Invalid` for a URL, a certificate or a deployment that cannot work, and for a new user without a password.
    /// - `Unauthorized` if the broker refuses the login, and `Refused` if the user is no administrator.
    /// - `Disconnected` and `Timeout` if the broker does not answer.
    pub async fn plan(&self, deployment: &Deployment) -> Result<Plan> {
        self.plan_boxed(deployment).await
    }

    #[inline(never)]
    fn plan_boxed<'a>(&'a self, deployment: &'a Deployment) -> Precompiled<'a, Result<Plan>> {
        Box::pin(async move {
            let operation = "plan deployment";
            deployment.check(operation)?;
            let api = Api::new(self, deployment, operation)?;
            Ok(Planner::new(&api, deployment, Scope::All).await?.plan())
        })
    }

    /// Creates what is missing and updates what differs. Returns the changes and the remaining conflicts.
    ///
    /// Several programs can apply the same deployment at once.
    ///
    /// # Errors
    ///
    /// The errors of [`plan`](Self::plan), and `Refused` if the broker refuses a change. The error names the change.
    /// Earlier changes stay, and the next `apply` continues after them.
    pub async fn apply(&self, deployment: &Deployment) -> Result<Plan> {
        self.apply_boxed(deployment).await
    }

    #[inline(never)]
    fn apply_boxed<'a>(&'a self, deployment: &'a Deployment) -> Precompiled<'a, Result<Plan>> {
        Box::pin(self.apply_within(Scope::All, deployment))
    }

    pub(crate) async fn apply_within(&self, scope: Scope, deployment: &Deployment) -> Result<Plan> {
        let operation = "apply deployment";
        deployment.check(operation)?;
        let api = Api::new(self, deployment, operation)?;
        let mut planner = Planner::new(&api, deployment, scope).await?;
        for step in planner.steps.clone() {
            if let Err(error) = api.change(&step.request).await {
                let error = error.with_context("trying to", &step.text);
                if !matches!(error.kind(), ErrorKind::Refused | ErrorKind::Other) {
                    return Err(error);
                }
                // The broker also refuses to create what another program has just created. So plan again: if the step is
                // no longer needed, go on with the remaining ones, and report the conflicts of the new plan.
                match Planner::new(&api, deployment, scope).await {
                    Ok(now) if now.steps.iter().all(|other| other.text != step.text) => {
                        planner.conflicts = now.conflicts
                    }
                    _ => return Err(error),
                }
            }
            tracing::info!(target: LOG, change = step.text, "applied a change to the broker");
        }
        for conflict in &planner.conflicts {
            tracing::warn!(
                target: LOG,
                conflict,
                "part of the deployment conflicts with existing broker settings, and was not applied"
            );
        }
        Ok(planner.plan())
    }
}

impl fmt::Debug for Admin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A URL with an `@` may contain a password. Calls refuse it.
        let url = if self.url.contains('@') { "[hidden]" } else { &self.url };
        f.debug_struct("Admin").field("url", &url).field("timeout", &self.timeout).finish_non_exhaustive()
    }
}
