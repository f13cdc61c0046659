//! The server that several binaries share: a RabbitMQ node, on which each test has a virtual host.
//!
//! Kafka has no such namespaces, and tests list its topics, so each binary starts its own broker. The other servers start
//! within a second.

use std::any::Any;
use std::rc::Rc;

use tokio::sync::OnceCell;

const USERS: [&str; 5] = ["amqp10", "rabbitmq", "release", "services", "tools"];

/// The name and the value of the environment variable that leads to a server.
pub(crate) type Variable = (&'static str, String);

/// A running server, which is killed when it is dropped.
type Running = (Variable, Box<dyn Any>);

/// A binary's share in the node. The node starts with its first user, and ends with its last.
pub(crate) struct Servers(Option<Rc<OnceCell<Running>>>);

impl Servers {
    /// Returns a share for each of these binaries.
    pub(crate) fn share<'a>(binaries: impl Iterator<Item = &'a str>) -> Vec<Self> {
        let node = Rc::default();
        binaries.map(|name| Self(USERS.contains(&name).then(|| Rc::clone(&node)))).collect()
    }

    pub(crate) async fn start(&self) -> Option<Variable> {
        let (variable, _) = self.0.as_ref()?.get_or_init(start_rabbitmq).await;
        Some(variable.clone())
    }
}

#[cfg(feature = "rabbitmq")]
async fn start_rabbitmq() -> Running {
    use windlass_integration::rabbit::Node;

    let node = Node::start_shared().await.unwrap_or_else(|reason| panic!("{reason}"));
    ((Node::SHARED_VARIABLE, node.locator()), Box::new(node))
}

#[cfg(not(feature = "rabbitmq"))]
async fn start_rabbitmq() -> Running {
    panic!("these tests need RabbitMQ; build the runner with the same features");
}
