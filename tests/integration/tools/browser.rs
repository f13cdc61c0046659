//! The dashboard in Chromium. `CHROMIUM_NODE` has the command that runs the stories in `browser/`.

use std::process::Stdio;
use std::time::{Duration, SystemTime};

use serde_json::json;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use windlass::Message;
use windlass::dashboard::Dashboard;
use windlass::memory::MemoryBroker;
use windlass::overview::Overview;
use windlass::source::{Cause, Nack};

use crate::dashboard::letter;
use crate::parking::park_a_build;
use crate::searches::died_at;
use crate::sites::Site;
use crate::support::rabbit::Node;
use crate::support::{Proxy, bounded, receive};
use crate::web::Web;

const HTML: &str =
    r#""'></a><img src=x onerror="document.title='broken'"><script>document.title='broken'</script>&amp;"#;

fn browser(story: &str) -> Command {
    let node = std::env::var("CHROMIUM_NODE").expect("run `export CHROMIUM_NODE=$(tests/servers/chromium)`");
    let mut browser = Command::new(node);
    browser.arg(format!("{}/tools/browser/{story}.mjs", env!("CARGO_MANIFEST_DIR"))).kill_on_drop(true);
    browser
}

async fn browse(story: &str, memory: &MemoryBroker, queue: &str) {
    let web = Web::serve(Dashboard::new(Overview::new(&memory.broker()))).await;
    let ended = browser(story).args([&web.address(), queue, HTML]).output();
    let ended = bounded("the browser is done", ended).await.unwrap();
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

const CSV: &str = "item,price\r\nlamp,12\u{a0}000\r\n";

/// Creates the queues that `night.mjs` expects.
async fn prepare_the_night(site: &Site) {
    let now = site.broker.clock().wall().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
    let of = |queue: &'static str, id: &str, cause| {
        letter(id, cause, "declined").with_header("windlass-origin-queue", queue)
    };
    site.broker.create_queues(["orders", "parcels", "deleted"]).await.unwrap();
    site.broker.publish_after("parcels", "{}", Duration::from_hours(1)).await.unwrap();
    let numbered = (0..152).map(|number| {
        let cause = if number < 150 { "terminal" } else { "redriven" };
        died_at(of("orders", &format!("m-{number}"), cause), now - 60 + number / 50)
    });
    site.fill("orders.dlq", numbered).await;
    site.program.run("dlq redrive orders --cause redriven --rate 2").await.expect(0, &["2 of 152"]);

    let items = json!(vec![json!({ "item": { "sizes": [1, 2, 3] } }); 670]).to_string();
    let tonight = [
        of("parcels", "header", "terminal").with_body(CSV).with_header("tenant", "acme"),
        of("parcels", "csv", "terminal").with_body(CSV),
        of("parcels", "long", "panic").with_body(items).with_header("trace", "x".repeat(1_200) + "end"),
    ];
    let last_week = died_at(of("parcels", "old", "terminal"), now - 7 * 86_400);
    site.fill(
        "parcels.dlq",
        tonight.map(|letter| died_at(letter, now - 3_600)).into_iter().chain([last_week]),
    )
    .await;
    site.fill("deleted.dlq", [of("deleted", "left", "terminal")]).await;
    site.broker.delete_queue("deleted").await.unwrap();
    park_a_build(site).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_pages_of_the_cli_stay_true_through_a_night_on_rabbitmq() {
    let (site, node) = (Site::rabbitmq().await, Node::shared().await);
    prepare_the_night(&site).await;
    let api_port = node.management().url().rsplit(':').next().unwrap().parse().unwrap();
    let (amqp, api) = (Proxy::start(node.amqp_port()), Proxy::start(api_port));
    let url = site.url.replace(&format!(":{}", node.amqp_port()), &format!(":{}", amqp.port()));
    let program = site.program.clone().with("WINDLASS_URL", &url);
    let program = program.with("WINDLASS_ADMIN_URL", &format!("http://127.0.0.1:{}", api.port()));
    let web = Web::of_program(&program, "dashboard").await;

    let mut browser = browser("night").arg(web.address()).stdout(Stdio::piped()).spawn().unwrap();
    let mut requests = BufReader::new(browser.stdout.take().unwrap()).lines();
    while let Some(request) = bounded("the story goes on", requests.next_line()).await.unwrap() {
        let proxy = if request == "stop the broker" { &amqp } else { &api };
        proxy.refuse(true).await;
        proxy.cut().await;
    }
    assert!(bounded("the browser is done", browser.wait()).await.unwrap().success());

    let sent = site.broker.browse("parcels", 9).await.unwrap();
    assert_eq!(Vec::from_iter(sent.iter().map(Message::id)), ["header", "csv", "long"]);
    assert_eq!([sent[0].body(), sent[1].body()], [CSV, &CSV.replace("lamp", "desk")]);
    assert_eq!(
        ["tenant", "tenant "].map(|name| sent[0].headers().get(name)),
        [Some(&"initech".into()), None]
    );
    assert!(sent[2].body().len() > 18_000 && sent[2].body().starts_with(br#"[{"thing""#));
}
