//! Keeps exchanges with their bindings.

use std::collections::BTreeMap;

use super::arguments::check_topic_key;
use crate::broker::topology::routing::{MATCH_MODE, STANDARD_EXCHANGES};
use crate::broker::topology::{BindingSpec, DECLARE, ExchangeSpec};
use crate::error::{Error, ErrorKind, Result};

/// The exchanges of a broker. Each has a type that [`check_type`] accepts, and the destination of each binding exists.
#[derive(Default)]
pub(super) struct Exchanges(BTreeMap<String, Exchange>);

pub(super) struct Exchange {
    pub(super) spec: ExchangeSpec,
    pub(super) bindings: Vec<BindingSpec>,
}

/// Refuses an exchange that the memory broker cannot route.
pub(super) fn check_type(spec: &ExchangeSpec) -> Result<()> {
    if matches!(&*spec.kind, "direct" | "fanout" | "topic" | "headers") {
        return Ok(());
    }
    let text = format!(
        "{spec} has the type {:?}, which the memory broker does not support; use `direct`, `fanout`, `topic` \
         or `headers`, or run this test on RabbitMQ",
        spec.kind
    );
    Err(Error::new(ErrorKind::Unsupported, DECLARE).with_message(text))
}

impl Exchanges {
    /// Returns the exchanges of a new virtual host.
    pub(super) fn predeclared() -> Self {
        let mut exchanges = Self::default();
        for (name, kind) in STANDARD_EXCHANGES {
            exchanges.create(ExchangeSpec::new(name, kind));
        }
        exchanges.create(ExchangeSpec::topic("amq.rabbitmq.trace").internal(true));
        exchanges
    }

    pub(super) fn get(&self, name: &str) -> Option<&Exchange> {
        self.0.get(name)
    }

    pub(super) fn bindings(&self) -> impl Iterator<Item = &BindingSpec> {
        self.0.values().flat_map(|exchange| &exchange.bindings)
    }

    pub(super) fn find(&mut self, name: &str) -> Option<&mut Exchange> {
        self.0.get_mut(name)
    }

    /// Returns an exchange, and creates it if necessary. An existing one keeps its settings.
    pub(super) fn create(&mut self, spec: ExchangeSpec) -> &mut Exchange {
        self.0.entry(spec.name.clone()).or_insert(Exchange { spec, bindings: Vec::new() })
    }

    pub(super) fn unbind_everywhere(&mut self, queue: &str) {
        for exchange in self.0.values_mut() {
            exchange.bindings.retain(|binding| !binding.binds_queue(queue));
        }
    }
}

impl Exchange {
    pub(super) fn bind(&mut self, operation: &'static str, binding: BindingSpec) -> Result<()> {
        match &*self.spec.kind {
            "headers" => check_match_mode(&binding)?,
            "topic" => check_topic_key(operation, &binding)?,
            _ => {}
        }
        if !self.bindings.contains(&binding) {
            self.bindings.push(binding);
        }
        Ok(())
    }

    /// Removes the bindings of a queue with this key, whatever their arguments are.
    pub(super) fn unbind(&mut self, queue: &str, key: &str) {
        self.bindings.retain(|binding| !(binding.binds_queue(queue) && binding.key == key));
    }
}

fn check_match_mode(binding: &BindingSpec) -> Result<()> {
    let Some(mode) = binding.arguments.get(MATCH_MODE) else { return Ok(()) };
    if matches!(mode.as_str(), Some("all" | "any" | "all-with-x" | "any-with-x")) {
        return Ok(());
    }
    let text =
        format!("{binding} has an unknown `{MATCH_MODE}`; use `all`, `any`, `all-with-x` or `any-with-x`");
    Err(Error::new(ErrorKind::Refused, DECLARE).with_message(text).with_transient(false))
}
