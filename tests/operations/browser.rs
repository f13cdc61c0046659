//! The dashboard in Chromium. `CHROMIUM_NODE` has the command that runs `browser.mjs`.

use tokio::process::Command;
use windlass::dashboard::Dashboard;
use windlass::memory::MemoryBroker;
use windlass::overview::Overview;

use crate::dashboard::letter;
use crate::support::bounded;
use crate::web::Web;

const HTML: &str =
    r#""'></a><img src=x onerror="document.title='broken'"><script>document.title='broken'</script>&amp;"#;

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
    let web = Web::serve(Dashboard::new(Overview::new(&memory.broker()))).await;

    let node = std::env::var("CHROMIUM_NODE").expect("run `export CHROMIUM_NODE=$(tests/servers/chromium)`");
    let mut browser = Command::new(node);
    browser.args([
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/operations/browser.mjs"),
        &web.url,
        queue,
        HTML,
    ]);
    let ended = bounded("the browser is done", browser.kill_on_drop(true).output()).await.unwrap();
    assert!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
    assert_eq!(Vec::from_iter(orders.messages().iter().map(|message| message.id())), [HTML]);
    assert_eq!(orders.dead_letters().len(), 60);
}
