//! The actions of the dashboard in Chromium, while the queues change under them. `browser/actions.mjs` has the story.

use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio_util::sync::CancellationToken;
use windlass::dashboard::Dashboard;
use windlass::live::WaitingMessages;
use windlass::memory::{MemoryBroker, Operation};
use windlass::overview::Overview;
use windlass::{Error, ErrorKind, Message};

use crate::dashboard::letter;
use crate::support::{bounded, receive, until};

const HOUR: Duration = Duration::from_secs(3_600);

async fn scene() -> MemoryBroker {
    let memory = MemoryBroker::new();
    let _ = ["new", "twins", "orders", "parcels"].map(|queue| memory.queue(queue));
    (0..5).for_each(|_| memory.queue("busy").publish("old"));
    for hours in [1, 24] {
        let twin = Message::new("{}").with_id("twin").with_key("acme");
        memory.broker().publish_after("twins", twin, hours * HOUR).await.unwrap();
    }
    memory.queue("orders.dlq").publish(letter("typo", "validation", ""));
    for queue in ["orders", "parcels"] {
        let letters = memory.queue(&format!("{queue}.dlq"));
        for number in 0..1_000 {
            letters.publish(
                letter(&format!("m-{number}"), "panic", "").with_header("windlass-origin-queue", queue),
            );
        }
    }
    memory
}

/// Serves a new dashboard, as a new process would. Awaiting the result stops it.
fn start(memory: &MemoryBroker, listener: &std::net::TcpListener) -> impl Future<Output = ()> + use<> {
    let dashboard = Dashboard::new(Overview::new(&memory.broker())).behind_own_login();
    let (listener, stop) =
        (TcpListener::from_std(listener.try_clone().unwrap()).unwrap(), CancellationToken::new());
    let serving = tokio::spawn(dashboard.serve(listener, stop.clone().cancelled_owned()));
    async move {
        stop.cancel();
        serving.await.unwrap().unwrap();
    }
}

/// The queue has no other use, because the redrive can end before it meets the second fault.
async fn lose_the_connection_after_198_copies(memory: &MemoryBroker) {
    let parcels = memory.queue("parcels");
    until("198 are copied", async || parcels.messages().len() >= 198).await;
    parcels.fail_next(Operation::Publish, Error::new(ErrorKind::Unconfirmed, "publish"));
    memory.queue("parcels.dlq").cut_connections();
}

async fn cause(event: &str, memory: &MemoryBroker) {
    match event {
        "1,000 messages arrive" => (0..1_000).for_each(|_| memory.queue("new").publish("{}")),
        "5 messages are handled, and 100 arrive" => {
            let source = memory.queue("busy").source();
            for _ in 0..5 {
                source.ack(receive(&source).await.receipt).await.unwrap();
            }
            source.close().await.unwrap();
            (0..100).for_each(|_| memory.queue("busy").publish("new"));
        }
        _ => panic!("unknown event: {event}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_action_changes_only_what_its_question_showed_and_reports_what_happened() {
    let (memory, listener) = (scene().await, std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    listener.set_nonblocking(true).unwrap();
    let mut stop = start(&memory, &listener);
    let shared = memory.clone();
    let outage = tokio::spawn(async move { lose_the_connection_after_198_copies(&shared).await });
    let node = std::env::var("CHROMIUM_NODE").expect("run `export CHROMIUM_NODE=$(tests/servers/chromium)`");
    let mut browser = Command::new(node)
        .arg(format!("{}/tools/browser/actions.mjs", env!("CARGO_MANIFEST_DIR")))
        .arg(format!("http://{}/", listener.local_addr().unwrap()))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let (mut events, mut replies) =
        (BufReader::new(browser.stdout.take().unwrap()).lines(), browser.stdin.take().unwrap());
    while let Some(event) = bounded("the story goes on", events.next_line()).await.unwrap() {
        if event == "the dashboard restarts" {
            stop.await;
            stop = start(&memory, &listener);
        } else {
            cause(&event, &memory).await;
        }
        replies.write_all(b"done\n").await.unwrap();
    }
    let ended = bounded("the browser is done", browser.wait_with_output()).await.unwrap();
    assert!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));

    let length = |queue| memory.queue(queue).messages().len();
    assert_eq!((length("new"), length("busy")), (1_000, 100));
    outage.await.unwrap();
    assert!(length("parcels") + length("parcels.dlq") >= 1_000);
    assert_eq!(length("orders") + length("orders.dlq"), 1_001);
    let broker = memory.broker();
    let [twin] = &WaitingMessages::new(&broker, "twins").list().await.unwrap()[..] else {
        panic!("one twin stays")
    };
    assert!(twin.due_at.unwrap() <= broker.clock().wall() + HOUR);
}
