//! Compares a [`Deployment`] with the broker, and lists the requests that would remove the differences. It only reads:
//! [`Admin::apply`](super::Admin::apply) sends the requests.
//!
//! Each difference becomes a *step*, which is a request, or a *conflict*, which is a text for an administrator. RabbitMQ
//! can replace a policy, a password or permissions, but not the type or the arguments of a queue or an exchange. The
//! `Scope` decides the rest:
//!
//! | the object | `Scope::All` (`Admin::apply`) | `Scope::Missing` (`create_queues`, connecting) |
//! |---|---|---|
//! | is missing | step | step, unless it serves an existing queue |
//! | the policy of an existing queue, a password or permissions differ | step | conflict |
//! | a dead-letter policy has the limits of windlass 0.1 (`retention.rs`) | step | step |
//! | an exchange differs | conflict | conflict |
//! | a queue differs, or another policy overrides ours | conflict | not checked |
//!
//! The text of a step also identifies it: after a refusal, `apply` plans again, and goes on if that text is gone. It is
//! logged, so it must not contain a user name or a password.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::Serialize;
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256, Sha512};

use super::api::{Api, Request};
use super::{DELIVERY_LIMIT, Deployment, retention};
use crate::broker::topology::QueueSpec;
use crate::broker::topology::standard::standard_queue;
use crate::codec::queue::dead_letter_queue;
use crate::error::{ErrorKind, Fix, Result};

/// The priority of the policies. RabbitMQ applies only the policy with the highest priority to a queue.
const PRIORITY: i64 = 100;

/// The differences between a deployment and the broker. `Display` prints one per line.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
#[non_exhaustive]
pub struct Plan {
    /// The changes in the order in which they are made, such as `create queue "orders"`.
    pub changes: Vec<String>,
    /// The differences that nothing but an administrator can resolve, each with its fix.
    pub conflicts: Vec<String>,
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for change in &self.changes {
            writeln!(f, "{change}")?;
        }
        for conflict in &self.conflicts {
            writeln!(f, "conflict: {conflict}")?;
        }
        if self.changes.is_empty() && self.conflicts.is_empty() {
            writeln!(f, "nothing to change")?;
        }
        Ok(())
    }
}

/// A change and its request.
#[derive(Debug, Clone)]
pub(super) struct Step {
    pub(super) text: String,
    pub(super) request: Request,
}

/// The parts of a deployment that may change.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Scope {
    All,
    /// Queues and users that exist stay as they are. A new policy could delete messages, or replace another one.
    Missing,
}

/// Collects the steps of a [`Plan`], each with its request.
pub(super) struct Planner<'a> {
    pub(super) steps: Vec<Step>,
    pub(super) conflicts: Vec<String>,
    api: &'a Api,
    vhost: &'a str,
    scope: Scope,
}

impl<'a> Planner<'a> {
    /// Asks the broker about each part of the deployment, in the order in which the parts need each other.
    ///
    /// A policy comes before its queue, and a dead-letter queue before the queue that needs it. So no message can
    /// arrive in an unfinished queue.
    pub(super) async fn new(api: &'a Api, deployment: &'a Deployment, scope: Scope) -> Result<Self> {
        let vhost = deployment.vhost.as_str();
        let mut planner = Self { steps: Vec::new(), conflicts: Vec::new(), api, vhost, scope };
        if api.get(&["vhosts", vhost]).await?.is_none() {
            planner
                .step(format!("create virtual host {vhost:?}"), Request::put(["vhosts", vhost], json!({})));
        }
        planner.own_permissions().await?;
        planner.user(deployment).await?;
        for topic in &deployment.topics {
            planner.exchange(topic, "fanout").await?;
        }
        if !deployment.queues.is_empty() {
            planner.exchange(&deployment.dead_letter_exchange, "direct").await?;
        }
        for (queue, policy) in &deployment.queues {
            let dead_letters = dead_letter_queue(queue);
            let found = api.get(&["queues", vhost, &dead_letters]).await?;
            let has_own_overflow = found.as_ref().is_some_and(retention::has_own_overflow);
            let found_policy = match has_own_overflow {
                true => api.get(&["policies", vhost, &policy_name(&dead_letters)]).await?,
                false => planner.lift_old_limits(deployment, &dead_letters).await?,
            };
            // Both calls of `conflict_if_existing` start here. So with `Scope::Missing`, an existing queue also withdraws
            // the steps for its missing dead-letter queue. The step of `lift_old_limits` comes earlier, and so it stays.
            let first = planner.steps.len();
            let retention = retention::definition(deployment, has_own_overflow);
            planner.queue(&retention::new_queue(deployment, &dead_letters), found_policy, retention).await?;
            let path = ["queues", vhost, &dead_letters];
            planner
                .conflict_if_existing(first, &format!("queue {dead_letters:?}"), "other settings", &path)
                .await?;
            planner.queue_with_dead_letters(deployment, queue, policy).await?;
            planner
                .conflict_if_existing(
                    first,
                    &format!("queue {queue:?}"),
                    "other settings",
                    &["queues", vhost, queue],
                )
                .await?;
        }
        Ok(planner)
    }

    pub(super) fn plan(self) -> Plan {
        Plan { changes: self.steps.into_iter().map(|step| step.text).collect(), conflicts: self.conflicts }
    }

    fn step(&mut self, text: String, request: Request) {
        self.steps.push(Step { text, request });
    }

    /// With `Scope::Missing`, replaces the steps from the index `first` on by one conflict, if the object at `path`
    /// exists.
    async fn conflict_if_existing(
        &mut self,
        first: usize,
        name: &str,
        difference: &str,
        path: &[&str],
    ) -> Result<()> {
        if self.scope == Scope::Missing && self.steps.len() > first && self.api.get(path).await?.is_some() {
            let steps = Vec::from_iter(self.steps.drain(first..).map(|step| step.text)).join(", ");
            self.conflicts.push(format!(
                "{name} already exists with {difference}, and was left unchanged; `Admin::apply` would make these \
                 changes: {steps}"
            ));
        }
        Ok(())
    }

    /// An administrator can create queues only with permissions in the virtual host.
    async fn own_permissions(&mut self) -> Result<()> {
        let path = ["permissions", self.vhost, self.api.user()];
        // Users from LDAP do not exist here, and have their permissions there.
        let exists = self.api.get(&["users", self.api.user()]).await?.is_some();
        if exists && self.api.get(&path).await?.is_none() {
            let all = json!({"configure": ".*", "write": ".*", "read": ".*"});
            let text = format!("grant this login all permissions in virtual host {:?}", self.vhost);
            self.step(text, Request::put(path, all));
        }
        Ok(())
    }

    async fn user(&mut self, deployment: &Deployment) -> Result<()> {
        // The service's permissions would replace those of the administrator, so the two must be different users.
        let Some(user) = deployment.user.as_ref().map(|user| user.0.as_str()) else { return Ok(()) };
        if user == self.api.user() {
            return Err(self
                .api
                .invalid("`user` is the same as the administrator's login; give the service its own user"));
        }
        let found = self.api.get(&["users", user]).await?;
        match (&found, &deployment.password) {
            (None, None) => {
                let error = self.api.error(ErrorKind::Invalid);
                return Err(error.with_fix("`user` does not exist on the broker", Fix::SetServicePassword));
            }
            (None, Some(password)) => {
                let body = json!({"password": password.0, "tags": ""});
                self.step("create the user".to_owned(), Request::put(["users", user], body));
            }
            (Some(found), Some(password)) if !has_password(found, &password.0) => {
                // The request replaces the whole user, so it repeats the tags.
                let body = json!({"password": password.0, "tags": found["tags"]});
                self.step("change the password of the user".to_owned(), Request::put(["users", user], body));
                self.conflict_if_existing(
                    self.steps.len() - 1,
                    "the user",
                    "another password",
                    &["users", user],
                )
                .await?;
            }
            (Some(_), _) => {}
        }
        let permissions = &deployment.permissions;
        let wanted = json!({
            "configure": permissions.configure,
            "write": permissions.write,
            "read": permissions.read,
        });
        let (first, path) = (self.steps.len(), ["permissions", self.vhost, user]);
        self.set("permissions of the user", path, self.api.get(&path).await?, wanted);
        self.conflict_if_existing(first, "the user", "other permissions", &path).await
    }

    /// Adds a step if something that can be replaced is missing or differs.
    fn set(&mut self, name: &str, path: [&str; 3], found: Option<Value>, wanted: Value) {
        let text = match found {
            None => format!("create {name}"),
            Some(found) => match differences(&found, &wanted).as_slice() {
                [] => return,
                differences => {
                    let notes = retention::lifting_notes(&found["definition"], &wanted["definition"]);
                    format!("update {name}: {}{notes}", differences.join(", "))
                }
            },
        };
        self.step(text, Request::put(path, wanted));
    }

    /// Adds the step that removes the default limits of windlass 0.1 from the policy of a dead-letter queue. They delete
    /// dead letters, so this is the one change that `Scope::Missing` makes to an existing queue. `Scope::All` needs no
    /// such step, because it replaces the whole policy.
    ///
    /// Returns the policy as it will be afterwards, for the comparison with the deployment.
    async fn lift_old_limits(&mut self, deployment: &Deployment, queue: &str) -> Result<Option<Value>> {
        let name = policy_name(queue);
        let path = ["policies", self.vhost, &name];
        let found = self.api.get(&path).await?;
        let Some(old) = found.as_ref().filter(|_| self.scope == Scope::Missing) else { return Ok(found) };
        let mut lifted = json!({
            "pattern": old["pattern"],
            "apply-to": old["apply-to"],
            "priority": old["priority"],
            "definition": retention::without_old_defaults(&old["definition"], deployment),
        });
        self.set(&format!("policy {name:?}"), path, found, lifted.clone());
        // `drop-head` is the broker's default, and a deployment leaves it out. Comparing it would report a false
        // conflict.
        if let Some(definition) = lifted["definition"].as_object_mut() {
            definition.retain(|key, value| key != "overflow" || *value != "drop-head");
        }
        Ok(Some(lifted))
    }

    async fn exchange(&mut self, name: &str, kind: &str) -> Result<()> {
        let path = ["exchanges", self.vhost, name];
        let wanted = json!({"type": kind, "durable": true, "auto_delete": false, "internal": false});
        match self.api.get(&path).await? {
            None => self.step(format!("create exchange {name:?}"), Request::put(path, wanted)),
            Some(found) => {
                self.conflict(&format!("exchange {name:?}"), &differences(&found, &wanted), "delete it");
            }
        }
        Ok(())
    }

    fn conflict(&mut self, name: &str, differences: &[String], fix: &str) {
        if !differences.is_empty() {
            let differences = differences.join(", ");
            self.conflicts.push(format!(
                "{name} has different settings (current -> wanted: {differences}); {fix} and \
                    apply again"
            ));
        }
    }

    /// Adds the steps for a queue, and for the route to its dead-letter queue.
    async fn queue_with_dead_letters(
        &mut self,
        deployment: &Deployment,
        queue: &str,
        further: &Map<String, Value>,
    ) -> Result<()> {
        let exchange = &deployment.dead_letter_exchange;
        self.binding(exchange, &dead_letter_queue(queue), queue).await?;

        let mut policy = json!({
            "dead-letter-exchange": exchange,
            "dead-letter-routing-key": queue,
            // RabbitMQ then keeps a message until the dead-letter queue has confirmed it.
            "dead-letter-strategy": "at-least-once",
            "overflow": "reject-publish",
            "delivery-limit": DELIVERY_LIMIT,
        });
        for (key, value) in further {
            policy[key] = value.clone();
        }
        let found = self.api.get(&["policies", self.vhost, &policy_name(queue)]).await?;
        self.queue(&standard_queue(queue), found, policy).await
    }

    /// Adds the steps for a queue and its policy, and the conflicts that would keep that policy from working.
    async fn queue(
        &mut self,
        queue: &QueueSpec,
        found_policy: Option<Value>,
        definition: Value,
    ) -> Result<()> {
        let name = queue.name();
        let policy = policy_name(name);
        let wanted = json!({
            "pattern": exactly(name),
            "apply-to": "queues",
            "priority": PRIORITY,
            "definition": definition,
        });
        self.set(&format!("policy {policy:?}"), ["policies", self.vhost, &policy], found_policy, wanted);

        let path = ["queues", self.vhost, name];
        let Some(found) = self.api.get(&path).await? else {
            let body = json!({"durable": true, "auto_delete": false, "arguments": arguments_of(queue)});
            self.step(format!("create queue {name:?}"), Request::put(path, body));
            return Ok(());
        };
        if self.scope == Scope::Missing {
            return Ok(());
        }
        let wanted = json!({"type": "quorum", "durable": true, "auto_delete": false, "exclusive": false});
        let mut different = differences(&found, &wanted);
        let arguments = &found["arguments"];
        // A dead-letter argument wins over the policy. Those of `create_queue` differ from it, but are no conflict: they
        // lead to the same dead-letter queue, through the default exchange.
        let is_direct = arguments["x-dead-letter-exchange"] == ""
            && arguments["x-dead-letter-routing-key"] == dead_letter_queue(name);
        different.extend(overrides(&definition, |key| match key {
            "dead-letter-exchange" | "dead-letter-routing-key" if is_direct => &Value::Null,
            // In a quorum queue, the policy's `overflow` wins over the argument. `Null` means that nothing overrides it.
            "overflow" => &Value::Null,
            _ => &arguments[format!("x-{key}")],
        }));
        self.conflict(&format!("queue {name:?}"), &different, "empty it, delete it");
        self.other_policies(name, &policy, &definition, &found).await
    }

    /// Adds a conflict for each policy that displaces or restricts `own`, the deployment's policy for the queue `name`.
    ///
    /// `found` describes the queue before this plan, and lags by some seconds. So it can name a policy with a lower
    /// priority, which ours displaces, and which is therefore no conflict.
    async fn other_policies(
        &mut self,
        name: &str,
        own: &str,
        definition: &Value,
        found: &Value,
    ) -> Result<()> {
        if let Some(other) = found["policy"].as_str().filter(|other| *other != own)
            && let Some(policy) = self.api.get(&["policies", self.vhost, other]).await?
            && policy["priority"].as_i64() >= Some(PRIORITY)
        {
            let text = format!(
                "policy {other:?} takes precedence over {own:?}, which therefore has no effect; give \
                 {other:?} a priority below {PRIORITY}"
            );
            self.conflicts.push(text);
        }
        if let Some(other) = found["operator_policy"].as_str()
            && let Some(policy) = self.api.get(&["operator-policies", self.vhost, other]).await?
        {
            for difference in overrides(definition, |key| &policy["definition"][key]) {
                let text = format!(
                    "operator policy {other:?} overrides the `Deployment` for queue {name:?} (current -> \
                     wanted: {difference}); change one to match the other"
                );
                self.conflicts.push(text);
            }
        }
        Ok(())
    }

    async fn binding(&mut self, exchange: &str, queue: &str, key: &str) -> Result<()> {
        let found = self.api.get(&["bindings", self.vhost, "e", exchange, "q", queue]).await?;
        let mut bindings = found.iter().filter_map(Value::as_array).flatten();
        if !bindings.any(|binding| binding["routing_key"] == key) {
            let text = format!("bind queue {queue:?} to exchange {exchange:?}");
            self.step(text, Request::bind(self.vhost, exchange, queue, key));
        }
        Ok(())
    }
}

/// Returns the name of the policy that a deployment writes for a queue. Brokers store it, and later plans and
/// `policies.rs` recognize the policy by it, so it must not change.
pub(super) fn policy_name(queue: &str) -> String {
    format!("windlass.{queue}")
}

/// Returns the arguments of a new queue. They keep its dead letters even if another policy displaces its own.
pub(super) fn arguments_of(queue: &QueueSpec) -> Value {
    let as_json = queue
        .arguments
        .iter()
        .map(|(name, value)| (name, value.as_i64().map_or_else(|| Value::from(value.as_str()), Value::from)));
    as_json.collect()
}

/// Returns the fields of `wanted` that differ, such as `max-length 100 -> 500`.
///
/// The broker adds other fields to a description, but not to an inner object such as the definition of a policy.
fn differences(found: &Value, wanted: &Value) -> Vec<String> {
    let mut all = Vec::new();
    for (key, wanted) in wanted.as_object().into_iter().flatten() {
        let found = &found[key];
        if wanted.is_object() {
            let extra = found.as_object().into_iter().flatten().filter(|(key, _)| wanted.get(key).is_none());
            all.extend(differences(found, wanted));
            all.extend(extra.map(|(key, _)| format!("remove {key}")));
        } else if found != wanted {
            all.push(format!("{key} {found} -> {wanted}"));
        }
    }
    all
}

/// Returns the keys of a policy that another setting of the same queue overrides. `other` returns that setting, or
/// `Null`.
///
/// Of two numbers, the broker applies the lower, unless that is negative, which means no limit. Any other value overrides
/// the policy if it differs.
fn overrides<'a>(definition: &Value, other: impl Fn(&str) -> &'a Value) -> Vec<String> {
    let definition = definition.as_object().into_iter().flatten();
    let overridden = definition.filter(|(key, wanted)| match (other(key), wanted.as_i64()) {
        (Value::Null, _) => false,
        (other, Some(wanted)) => other.as_i64().is_some_and(|other| (0..wanted).contains(&other)),
        (other, None) => other != *wanted,
    });
    overridden.map(|(key, wanted)| format!("{key} {} -> {wanted}", other(key))).collect()
}

/// Returns a regular expression that matches only this name.
fn exactly(name: &str) -> String {
    let mut pattern = String::from("^");
    for letter in name.chars() {
        if letter.is_ascii_punctuation() && !matches!(letter, '_' | '-') {
            pattern.push('\\');
        }
        pattern.push(letter);
    }
    pattern + "$"
}

/// Returns true if this is the user's password. RabbitMQ stores a salt of 4 bytes, followed by the hash of salt and
/// password. With an unknown algorithm, the password counts as different.
fn has_password(user: &Value, password: &str) -> bool {
    let hash = BASE64.decode(user["password_hash"].as_str().unwrap_or_default()).unwrap_or_default();
    let Some((salt, hash)) = hash.split_at_checked(4) else { return false };
    let salted = [salt, password.as_bytes()].concat();
    match user["hashing_algorithm"].as_str() {
        Some("rabbit_password_hashing_sha256") => Sha256::digest(&salted)[..] == *hash,
        Some("rabbit_password_hashing_sha512") => Sha512::digest(&salted)[..] == *hash,
        _ => false,
    }
}
