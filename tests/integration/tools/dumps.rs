//! `windlass publish` refuses the output of other commands, and the `jq` command that it advises works.

use std::process::Stdio;

use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use windlass::Message;

use crate::program::{Ran, finish};
use crate::sites::Site;

async fn jq(option: &str, filter: &str, input: &str) -> Ran {
    let mut command = Command::new(std::env::var("JQ").expect("run `export JQ=$(tests/servers/jq)`"));
    command.args([option, filter]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut pipe = child.stdin.take().unwrap();
    let write = async move { pipe.write_all(input.as_bytes()).await.unwrap() };
    tokio::join!(write, finish(child)).1
}

/// Checks that nothing of the input is published. Then runs the advised command of `jq` that has this option.
async fn follow_advice(site: &Site, input: &str, option: &str) -> Ran {
    site.broker.create_queue("refused").await.unwrap();
    let path = format!("/tmp/windlass-{}.json", uuid::Uuid::new_v4());
    std::fs::write(&path, input).unwrap();
    let refusal = site.program.run(&format!("publish refused --file {path}")).await;
    std::fs::remove_file(path).unwrap();
    refusal.expect(2, &["jq -c"]);
    site.program.feed("publish refused", input).await.expect(2, &["jq -c"]);
    assert!(site.broker.browse("refused", 1).await.unwrap().is_empty());

    let (_, advice) = refusal.notes.split_once(&format!("`jq {option} '")).unwrap();
    jq(option, advice.split_once("'`").unwrap().0, input).await
}

async fn publish(site: &Site, lines: Ran) -> Vec<Message> {
    lines.expect(0, &[]);
    let queue = uuid::Uuid::new_v4().to_string();
    site.broker.create_queue(&queue).await.unwrap();
    site.program.feed(&format!("publish {queue}"), lines.output).await.expect(0, &["published"]);
    site.broker.browse(&queue, 1_000).await.unwrap()
}

async fn convert(site: &Site, input: &str) -> Vec<Message> {
    publish(site, follow_advice(site, input, "-c").await).await
}

fn bodies(messages: &[Message]) -> Vec<&[u8]> {
    messages.iter().map(|message| &message.body()[..]).collect()
}

fn tenant(message: &Message) -> Option<&str> {
    message.headers().get("tenant")?.as_str()
}

fn orders() -> [Message; 2] {
    let first = Message::new(r#"{"item": "lamp"}"#).with_id("m-1").with_header("tenant", "acme");
    [first.with_content_type("application/json"), Message::new(vec![0xff_u8, 0]).with_id("m-2")]
}

#[track_caller]
fn assert_are_orders(messages: &[Message]) {
    assert_eq!(bodies(messages), bodies(&orders()));
    let first = &messages[0];
    assert_eq!(
        (first.id(), tenant(first), first.content_type()),
        ("m-1", Some("acme"), Some("application/json"))
    );
}

/// `rabbitmqadmin --format raw_json get` prints the same.
#[tokio::test]
async fn a_dump_of_the_rabbitmq_management_api_is_converted() {
    let site = Site::sqlite().await;
    let dumped = |payload: &str, bytes: u32, encoding: &str, properties: Value| {
        json!({
            "payload_bytes": bytes, "redelivered": false, "exchange": "events", "routing_key": "orders",
            "message_count": 1, "properties": properties, "payload": payload, "payload_encoding": encoding,
        })
    };
    let properties = json!({
        "message_id": "m-1", "delivery_mode": 2, "headers": { "tenant": "acme" }, "content_type": "application/json",
        "type": "order.paid",
    });
    let first = dumped(r#"{"item": "lamp"}"#, 16, "string", properties);
    let second = dumped("/wA=", 2, "base64", json!([]));
    let dump = json!([first, second]);
    assert_are_orders(&convert(&site, &format!("{dump:#}")).await);
    let lines = follow_advice(&site, &dump.to_string(), "-c").await;
    let message = windlass::json_lines::read(lines.output.lines().next().unwrap().as_bytes()).unwrap();
    let kind = message.metadata::<windlass::rabbitmq::Properties>().unwrap().kind.as_deref();
    assert_eq!((kind, message.routing_key()), (Some("order.paid"), Some("orders")));
    assert_are_orders(&publish(&site, lines).await);
    assert_are_orders(&convert(&site, &format!("{first}\n{second}\n")).await);

    let truncated = json!([dumped("/wA=", 3, "base64", json!([]))]).to_string();
    follow_advice(&site, &truncated, "-c").await.expect(5, &["a payload is cut off"]);
}

#[tokio::test]
async fn a_dump_of_kcat_is_converted() {
    let dump = r#"{"topic":"orders","partition":0,"offset":0,"tstype":"create","ts":1799400000000,"broker":1,"headers":["tenant","acme"],"key":"item-7","payload":"{\"item\": 7}"}
{"topic":"orders","partition":0,"offset":1,"tstype":"create","ts":1799400000001,"broker":1,"key":null,"payload":"desk"}
"#;
    let messages = convert(&Site::sqlite().await, dump).await;
    assert_eq!(bodies(&messages), [&br#"{"item": 7}"#[..], b"desk"]);
    assert_eq!((tenant(&messages[0]), messages[0].key().as_deref()), (Some("acme"), Some("item-7")));
    assert_eq!(messages[1].key(), None);
}

#[tokio::test]
async fn a_dump_of_the_aws_cli_is_converted() {
    let dump = json!({ "Messages": [
        {
            "MessageId": "5fea7756", "ReceiptHandle": "AQEB", "MD5OfBody": "fafb", "Body": "{\"item\": 7}",
            "MessageAttributes": { "tenant": { "StringValue": "acme", "DataType": "String" } },
        },
        { "MessageId": "5fea7757", "ReceiptHandle": "AQEC", "MD5OfBody": "fafc", "Body": "desk" },
    ]});
    let messages = convert(&Site::sqlite().await, &format!("{dump:#}")).await;
    assert_eq!(bodies(&messages), [&br#"{"item": 7}"#[..], b"desk"]);
    assert_eq!(tenant(&messages[0]), Some("acme"));
}

#[tokio::test]
async fn the_json_of_peek_is_converted() {
    let site = Site::sqlite().await;
    site.fill("orders", orders()).await;
    let dump = site.program.json("messages peek orders --limit 2").await;
    for input in [dump.to_string(), format!("{dump:#}")] {
        assert_are_orders(&convert(&site, &input).await);
    }
}

#[tokio::test]
async fn a_single_array_is_split_or_published_as_it_is() {
    let site = Site::sqlite().await;
    let array = Value::from_iter((0..500).map(|number| json!({ "number": number }))).to_string();
    let messages = convert(&site, &array).await;
    assert_eq!((messages.len(), bodies(&messages)[499]), (500, &br#"{"number":499}"#[..]));

    let whole = publish(&site, follow_advice(&site, &array, "-cR").await).await;
    assert_eq!(bodies(&whole), [array.as_bytes()]);
}

#[tokio::test]
async fn bodies_that_only_resemble_a_dump_are_published() {
    let site = Site::sqlite().await;
    site.broker.create_queue("orders").await.unwrap();
    let lines = "[1, 2]\n[{\"item\": 7}]\n{\"Messages\": [{\"Body\": \"hi\"}]}\n{\"topic\": \"a\", \"payload\": 1}\n[3]";
    site.program.feed("publish orders", lines).await.expect(0, &["5 messages"]);
}
