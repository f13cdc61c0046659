//! The dashboard in Chromium. `CHROMIUM_NODE` has the command that runs the stories in `browser/`.

use std::time::Duration;

use tokio::process::Command;
use windlass::Message;
use windlass::dashboard::Dashboard;
use windlass::memory::MemoryBroker;
use windlass::overview::Overview;
use windlass::source::{Cause, Nack};

use crate::dashboard::letter;
use crate::support::{bounded, receive};
use crate::web::Web;

const HTML: &str =
    r#""'></a><img src=x onerror="document.title='broken'"><script>document.title='broken'</script>&amp;"#;

async fn browse(story: &str, memory: &MemoryBroker, queue: &str) {
    let web = Web::serve(Dashboard::new(Overview::new(&memory.broker()))).await;
    let node = std::env::var("CHROMIUM_NODE").expect("run `export CHROMIUM_NODE=$(tests/servers/chromium)`");
    let mut browser = Command::new(node);
    browser.arg(format!("{}/operations/browser/{story}.mjs", env!("CARGO_MANIFEST_DIR"))).args([
        &web.address(),
        queue,
        HTML,
    ]);
    let ended = bounded("the browser is done", browser.kill_on_drop(true).output()).await.unwrap();
    assert!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_with_html_in_its_id_its_cause_and_its_body_is_found_and_redriven() {
    let (memory, queue) = (MemoryBroker::new(), "<b>orders</b>/../?a=1&b");
    let (orders, letters) = (memory.queue(queue), memory.queue(&format!("{queue}.dlq")));
    for number in 0..60 {
        letters.publish(
            letter(&format!("m-{number}"), "terminal", "declined")
                .with_header("windlass-origin-queue", queue),
        );
    }
    let body = serde_json::json!({ "needle": HTML }).to_string();
    letters.publish(
        letter(HTML, HTML, HTML)
            .with_body(body)
            .with_header(HTML, HTML)
            .with_header("windlass-origin-queue", queue),
    );
    browse("redrive", &memory, queue).await;
    assert_eq!(Vec::from_iter(orders.messages().iter().map(|message| message.id())), [HTML]);
    assert_eq!(orders.dead_letters().len(), 60);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_without_a_consumer_is_found_and_repaired() {
    let memory = MemoryBroker::new();
    let (_, abandoned) = (memory.queue("a calm queue"), memory.queue("abandoned"));
    abandoned.publish(Message::new("{}").with_id(HTML));
    abandoned.publish(Message::new("\n{\"item\": \"</textarea>\u{202e}\"}").with_id("typo"));
    let (source, cause) = (abandoned.source(), Cause::new("failed").with_detail(format!("\u{202e}{HTML}")));
    for nack in [Nack::retry_after(Duration::from_secs(3_600), cause), Nack::dead_letter("validation")] {
        source.nack(receive(&source).await.receipt, nack).await.unwrap();
    }
    source.close().await.unwrap();
    (0..1_000).for_each(|_| abandoned.publish("spam"));

    browse("live", &memory, "a calm queue").await;
    let queues = memory.broker().list_queues().await.unwrap();
    assert_eq!(
        Vec::from_iter(queues.iter().map(|queue| &queue.name)),
        ["a calm queue", "a calm queue.dlq", "abandoned.dlq"]
    );
}
