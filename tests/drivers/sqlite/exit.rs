//! A process that exits without `close` leaves one whole file.

use std::fs;

use windlass::{Broker, Message};

use crate::support::child::{Child, arguments};
use crate::support::receive;
use crate::{File, ids};

async fn publish_two(url: &str) -> Broker {
    let broker = windlass::open(url).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    for id in ["lamp", "desk"] {
        broker.publish("orders", Message::new("").with_id(id)).await.unwrap();
    }
    broker
}

#[tokio::main]
async fn program(url: &str, ending: &str) {
    let broker = publish_two(url).await;
    let source = broker.source("orders").await.unwrap();
    source.ack(receive(&source).await.receipt).await.unwrap();
    source.close().await.unwrap();
    match ending {
        "dropped" => {}
        "in-a-task" => drop(tokio::spawn(async move {
            let _broker = broker;
            std::future::pending::<()>().await;
        })),
        "leaked" => std::mem::forget(broker),
        "exit" => std::process::exit(0),
        _ => unreachable!("{ending}"),
    }
}

#[test]
#[ignore = "started by the next tests"]
fn child_that_exits() {
    let [url, thread, ending] = arguments().try_into().unwrap();
    std::thread::Builder::new().name(thread).spawn(move || program(&url, &ending)).unwrap().join().unwrap();
    std::process::exit(0);
}

async fn ids_in_a_copy(file: &File) -> Vec<String> {
    let copy = File::new();
    fs::copy(file.path(), copy.path()).unwrap();
    ids(&copy.open("").await, "orders").await
}

async fn check(thread: &str, ending: &str) {
    let file = File::new();
    assert!(Child::start("exit::child_that_exits", &[&file.url(), thread, ending]).stop().await.success());
    let names: Vec<_> =
        fs::read_dir(file.folder()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(names, ["queue.db"], "{ending}");
    assert_eq!(ids_in_a_copy(&file).await, ["desk"], "{ending}");
}

#[tokio::test]
async fn a_dropped_broker_leaves_one_whole_file() {
    check("any", "dropped").await;
    check("any", "in-a-task").await;
}

#[tokio::test]
#[cfg_attr(
    not(any(target_os = "macos", all(unix, target_env = "gnu"))),
    ignore = "no destructor runs at the exit"
)]
async fn a_broker_that_the_main_thread_never_drops_leaves_one_whole_file() {
    check("main", "leaked").await;
    check("main", "exit").await;
}

#[tokio::test]
async fn the_file_is_whole_if_a_read_only_broker_closes_last() {
    let file = File::new();
    let writer = publish_two(&file.url()).await;
    let reader = file.open("mode=ro").await;
    assert_eq!(ids(&reader, "orders").await.len(), 2);
    writer.close().await.unwrap();
    reader.close().await.unwrap();
    assert_eq!(ids_in_a_copy(&file).await, ["lamp", "desk"]);
}
