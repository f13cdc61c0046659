//! Events that expire, or have no listener.

use std::time::Duration;

use windlass::{ErrorKind, Message};

use crate::foreign::{Foreign, assert_fails};
use crate::support::rabbit::{Node, Raw};
use crate::support::until_some;

#[tokio::test]
async fn an_event_needs_no_listener_and_can_expire() {
    let (_foreign, broker) = Foreign::connect().await;
    assert_fails(broker.broadcast_to("prices", "gold", "{}").await, ErrorKind::NotFound, "`bind`");
    broker.create_queue("quotes").await.unwrap();
    broker.bind("quotes", "prices", "gold").await.unwrap();
    broker.broadcast_to("prices", "silver", "{}").await.unwrap();
    let quote = Message::new("{}").with_expiration(Duration::from_secs(600));
    broker.broadcast_to("prices", "gold", quote).await.unwrap();

    let raw = Raw::connect(&Node::shared().await.uri()).await;
    let stored = until_some("the quote arrives", || raw.get("quotes")).await;
    assert_eq!(*stored.properties.expiration(), Some("600000".into()));
}
