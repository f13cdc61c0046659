//! The program `windlass`.

use windlass::Message;
use windlass::source::Nack;

use crate::support::rabbit::Node;
use crate::support::receive;

#[tokio::test]
async fn the_program_shows_and_redrives_dead_letters() {
    let node = Node::shared().await;
    let broker = windlass::open(&node.uri()).await.unwrap();
    broker.create_queue("on-call").await.unwrap();
    let source = broker.source("on-call").await.unwrap();
    for id in ["a", "b", "c"] {
        broker.publish("on-call", Message::new("{}").with_id(id)).await.unwrap();
        let receipt = receive(&source).await.receipt;
        source.nack(receipt, Nack::dead_letter("terminal")).await.unwrap();
    }
    source.close().await.unwrap();
    for (command, expected) in
        [("dlq list on-call", "terminal"), ("dlq redrive on-call --id b", "1 of 3 dead letters redriven")]
    {
        let mut program = tokio::process::Command::new(crate::support::built::cli());
        let output = program.args(command.split(' ')).env("WINDLASS_URL", node.uri()).output().await.unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && text.contains(expected), "{command}: {text}{errors}");
    }
}

#[tokio::test]
async fn the_program_declares_the_topology_in_the_manual() {
    let node = Node::shared().await;
    let page =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/topologies.md")).unwrap();
    let topology = page.split_once("```toml").unwrap().1.split_once("```").unwrap().0;
    let file = node.folder().join("topology.toml");
    for (text, is_success, expected) in [
        (topology.to_owned(), true, r#"queue "billing" is ready"#),
        (topology.replace("quorum", "classic"), false, "on the broker"),
        (topology.replace("routing_key", "key"), false, "unknown field `key`"),
        ("[[queues]]\nname = 'mine'\nexclusive = true".to_owned(), false, "is exclusive"),
        (String::new(), false, "is empty"),
    ] {
        std::fs::write(&file, text).unwrap();
        let mut program = tokio::process::Command::new(crate::support::built::cli());
        program.args(["create", "--topology"]).arg(&file).env("WINDLASS_URL", node.uri());
        let output = program.output().await.unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.success() == is_success && printed.contains(expected), "{printed}");
    }
    let broker = windlass::open(&node.uri()).await.unwrap();
    broker.publish_to("shop", "order.paid", "{}").await.unwrap();
}
