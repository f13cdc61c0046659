//! Events that may have no listener.

use serde_json::json;
use windlass::{Context, ErrorKind, HandlerError, QueueConsumer};

use crate::{broker_with, until_ready};

#[tokio::test]
async fn a_handler_reaches_each_device_once_although_one_has_no_binding() {
    let (node, broker) = broker_with("updates").await;
    for device in ["first", "third"] {
        broker.create_queue(device).await.unwrap();
        broker.bind(device, "devices", device).await.unwrap();
    }
    broker.publish("updates", "1").await.unwrap();
    let publisher = broker.clone();
    let notify = move |_: u8, _: Context| {
        let publisher = publisher.clone();
        async move {
            for device in ["first", "second", "third"] {
                publisher.broadcast_to("devices", device, "{}").await?;
            }
            Ok::<_, HandlerError>(())
        }
    };
    let consumer = QueueConsumer::new(broker.source("updates").await.unwrap(), notify).start().unwrap();
    until_ready(&broker, "third", 1).await;
    consumer.stop().await;
    until_ready(&broker, "first", 1).await;

    let error = broker.publish_to("devices", "second", "{}").await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unroutable && error.to_string().contains("`broadcast_to`"), "{error}");
    assert_eq!(broker.broadcast_to("missing", "first", "{}").await.unwrap_err().kind(), ErrorKind::NotFound);

    // The other queues of the exchange may have the message.
    let full = json!({ "durable": true, "arguments": { "x-max-length": 0, "x-overflow": "reject-publish" } });
    node.management().request("PUT", &node.api_path("queues", "full"), Some(&full)).await;
    broker.bind("full", "devices", "first").await.unwrap();
    assert_eq!(
        broker.broadcast_to("devices", "first", "{}").await.unwrap_err().kind(),
        ErrorKind::Unconfirmed
    );
}
