//! The AMQP command that declares an exchange, a queue or a binding (an `Object`), and the meaning of a refusal.

use lapin::ExchangeKind;
use lapin::options::{ExchangeDeclareOptions, QueueDeclareOptions};
use lapin::types::FieldTable;

use crate::broker::topology::{
    BindingSpec, Conflict, DECLARE, Destination, ExchangeSpec, QueueSpec, Topology,
};
use crate::drivers::rabbitmq::connect::channel::Channel;
use crate::drivers::rabbitmq::connect::difference::{Current, Difference, is_conflict};
use crate::drivers::rabbitmq::connect::errors::lacks_permission;
use crate::drivers::rabbitmq::restore::Object;
use crate::error::{Chain, Error, ErrorKind};
use crate::message::{HeaderValue, Headers};

impl Object {
    /// Returns the objects of a topology, with the bindings last.
    pub(super) fn all_of(topology: &Topology) -> Vec<Self> {
        let exchanges = topology.exchanges().iter().cloned().map(Self::Exchange);
        let queues = topology.queues().iter().cloned().map(Self::Queue);
        exchanges.chain(queues).chain(topology.bindings().iter().cloned().map(Self::Binding)).collect()
    }

    pub(in crate::drivers::rabbitmq) fn arguments(&self) -> &Headers {
        match self {
            Self::Exchange(exchange) => &exchange.arguments,
            Self::Queue(queue) => &queue.arguments,
            Self::Binding(binding) => &binding.arguments,
        }
    }

    /// Sends the declaration. `arguments` are the [own ones](Self::arguments), converted.
    pub(in crate::drivers::rabbitmq) async fn declare_on(
        &self,
        channel: &Channel,
        arguments: FieldTable,
    ) -> lapin::Result<()> {
        match self {
            &Self::Exchange(ExchangeSpec { ref name, ref kind, durable, auto_delete, internal, .. }) => {
                let options = ExchangeDeclareOptions { durable, auto_delete, internal, ..Default::default() };
                let kind = ExchangeKind::Custom(kind.clone());
                channel.exchange_declare(name.as_str().into(), kind, options, arguments).await
            }
            &Self::Queue(QueueSpec { ref name, durable, exclusive, auto_delete, .. }) => {
                let options = QueueDeclareOptions { durable, exclusive, auto_delete, ..Default::default() };
                channel.queue_declare(name.as_str().into(), options, arguments).await.map(drop)
            }
            Self::Binding(BindingSpec { destination, source, key, .. }) => {
                let name = destination.name().into();
                let source = source.as_str().into();
                let key = key.as_str().into();
                match destination {
                    Destination::Queue(_) => {
                        channel.queue_bind(name, source, key, Default::default(), arguments).await
                    }
                    Destination::Exchange(_) => {
                        channel.exchange_bind(name, source, key, Default::default(), arguments).await
                    }
                }
            }
        }
    }

    /// Adds this object and the fix to an error of its declaration.
    ///
    /// RabbitMQ uses the same few reply codes for many causes, so this has to match the broker's texts. The first arm
    /// that fits applies, and the order matters: a reserved name is refused with the same code as a missing permission.
    /// Of the known causes, only `NotFound` is transient, because another application may yet declare the missing
    /// object.
    pub(super) fn explain(&self, error: Error) -> Error {
        let text = Chain(&error).to_string();
        if let Some(Difference { setting, current }) = Difference::in_refusal(&text) {
            return self.conflict(setting, current);
        }
        let (kind, problem) = match error.kind() {
            ErrorKind::NotFound => (
                ErrorKind::NotFound,
                "refers to an exchange or queue that does not exist; add it to the topology, or start the \
                 application that declares it",
            ),
            ErrorKind::AlreadyClaimed => (
                ErrorKind::AlreadyClaimed,
                "is already in use, and exclusive queues cannot be shared; for a unique name, use \
                 `QueueSpec::temporary`",
            ),
            _ if is_conflict(&error) => (
                ErrorKind::Refused,
                "already exists with different settings; declare it with the same settings, or delete it \
                 first",
            ),
            _ if text.contains("reserved prefix") => {
                (ErrorKind::Refused, "has a reserved name; choose another one")
            }
            _ if lacks_permission(&error) => (
                ErrorKind::Refused,
                "requires a permission that the user lacks; grant the permission, or have another user make \
                 the declaration",
            ),
            _ if text.contains("unknown exchange type") || text.contains("invalid exchange type") => (
                ErrorKind::Refused,
                "has an unknown exchange type; correct the type, or enable its plugin on the broker",
            ),
            _ if text.contains("transient_nonexcl_queues") => (
                ErrorKind::Refused,
                "is neither durable nor exclusive, which this broker does not allow; make it durable or \
                 exclusive",
            ),
            _ if text.contains("invalid arg") || text.contains("invalid property") => (
                ErrorKind::Refused,
                "has an argument or property that the broker rejects; correct or remove it",
            ),
            kind => return self.error(kind, "could not be declared", &error),
        };
        self.error(kind, problem, &error).with_transient(kind == ErrorKind::NotFound)
    }

    fn error(&self, kind: ErrorKind, problem: &str, cause: &Error) -> Error {
        let reason = std::error::Error::source(cause).map_or_else(|| kind.to_string(), ToString::to_string);
        Error::new(kind, DECLARE).with_message(format!("{self} {problem}")).with_source(reason)
    }

    /// Returns the error for an object that exists with another value of `setting`. `current` is that value, from the
    /// text of the refusal, which RabbitMQ cuts off at 255 bytes.
    fn conflict(&self, setting: &str, current: Current) -> Error {
        let existing = match current {
            Current::Absent => None,
            Current::Value(value) => Some(value),
            Current::CutOff => {
                let text = format!(
                    "{self} already exists with a different `{setting}`; see the broker's log for both values"
                );
                return Error::new(ErrorKind::Refused, DECLARE).with_message(text).with_transient(false);
            }
        };
        Conflict { object: self, setting, declared: self.setting(setting), existing }.into_error()
    }

    /// Returns our own value of a setting, by the name that RabbitMQ's refusals use for it.
    fn setting(&self, name: &str) -> Option<HeaderValue> {
        Some(match (self, name) {
            (Self::Exchange(exchange), "type") => exchange.kind.as_str().into(),
            (Self::Exchange(exchange), "durable") => exchange.durable.into(),
            (Self::Exchange(exchange), "auto_delete") => exchange.auto_delete.into(),
            (Self::Exchange(exchange), "internal") => exchange.internal.into(),
            (Self::Queue(queue), "durable") => queue.durable.into(),
            (Self::Queue(queue), "auto_delete") => queue.auto_delete.into(),
            _ => self.arguments().get(name)?.clone(),
        })
    }
}
