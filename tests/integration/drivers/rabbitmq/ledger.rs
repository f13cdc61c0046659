//! A ledger of all messages, while connections are cut and the node is killed.

use crate::support::Proxy;
use crate::support::ledger::{Ledger, publish, size};
use crate::support::rabbit::{Node, Options};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_confirmed_message_is_lost() {
    let (count, ledger) = (size(5_000), Ledger::default());
    let (cuts, kills) = if count < 50_000 { (5, 1) } else { (20, 2) };
    let node = Node::start(Options::new()).await;
    let proxy = Proxy::start(node.amqp_port());
    let broker = windlass::open(&node.uri_at(proxy.port())).await.unwrap();
    broker.create_queue("ledger").await.unwrap();
    node.flush().await;
    let consumer = ledger.consume(&broker, "ledger").await;
    let publishing = tokio::spawn(publish(broker.clone(), "ledger".into(), 0..count));
    for cut in 1..=cuts {
        ledger.until(count * cut / (cuts + 1)).await;
        proxy.cut().await;
        if cut % (cuts / kills) == 0 {
            node.kill().await;
            node.restart().await;
        }
    }
    let confirmed = publishing.await.unwrap();
    let faults = format!("{cuts} lost connections and {kills} killed nodes");
    ledger.check(&faults, &broker, "ledger", &confirmed).await;
    consumer.stop().await;
}
