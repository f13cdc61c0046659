//! A power cut and a full disk. A library that is loaded into a child process simulates each.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use futures::future::{join_all, try_join_all};
use windlass::ErrorKind::Refused;
use windlass::Message;

use crate::support::child::{Child, arguments, send};
use crate::support::receive;
use crate::{File, assert_fails, ids};

/// Starts a test with the library from this C file, in the folder of the database.
fn start(test: &str, library: &str, file: &File) -> Child {
    let built = file.folder().join("library.so");
    let mut compiler = Command::new("cc");
    assert!(
        compiler
            .args(["-std=c23", "-shared", "-fPIC", library, "-ldl", "-o"])
            .arg(&built)
            .status()
            .unwrap()
            .success()
    );
    Child::start_with(test, &[&file.url()], |child| {
        child.env("LD_PRELOAD", "./library.so").current_dir(file.folder());
    })
}

/// Publishes between fetches and acks, which do not wait for the disk.
#[tokio::test]
#[ignore = "started by the next test"]
async fn child_that_publishes() {
    let broker = windlass::open(&arguments()[0]).await.unwrap();
    broker.create_queues(["orders", "other"]).await.unwrap();
    let source = broker.source("other").await.unwrap();
    for round in 0..u64::MAX {
        broker.publish("other", "").await.unwrap();
        let acked = source.ack(receive(&source).await.receipt);
        let publish = async |number| {
            let id = format!("{round}-{number}");
            broker.publish("orders", Message::new(vec![7; 1 << 16]).with_id(&*id)).await.unwrap();
            send(&id);
        };
        tokio::join!(acked, join_all((0..10).map(publish))).0.unwrap();
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs `LD_PRELOAD`")]
async fn a_power_cut_loses_no_confirmed_message() {
    // The last cut follows a checkpoint.
    for count in [1, 25, 170] {
        let (file, after) = (File::new(), File::new());
        let mut child = start("disk::child_that_publishes", "tests/drivers/sqlite/synced.c", &file);
        let mut confirmed = BTreeSet::new();
        while let Some(id) = child.receive().await {
            confirmed.insert(id);
            if confirmed.len() == count {
                child.kill().await;
            }
        }
        for name in ["queue.db", "queue.db-wal"] {
            fs::rename(file.folder().join(format!("{name}.synced")), after.folder().join(name)).unwrap();
        }
        let kept = BTreeSet::from_iter(ids(&after.open("").await, "orders").await);
        assert!(confirmed.len() >= count && kept.is_superset(&confirmed), "{confirmed:?} {kept:?}");
        assert_eq!(after.select::<String>("PRAGMA integrity_check"), "ok");
    }
}

#[tokio::test]
#[ignore = "started by the next test"]
async fn child_that_fills_the_disk() {
    let broker = windlass::open(&arguments()[0]).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    let publish = |id: u32| broker.publish("orders", Message::new(vec![7; 1 << 16]).with_id(id.to_string()));
    try_join_all((0..3).map(publish)).await.unwrap();
    fs::write("disk-is-full", "").unwrap();
    for published in join_all((3..6).map(publish)).await {
        assert!(assert_fails(published, Refused, "the disk is full").is_transient());
    }
    assert_eq!(ids(&broker, "orders").await, ["0", "1", "2"]);
    fs::remove_file("disk-is-full").unwrap();
    publish(6).await.unwrap();
    send("done");
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs `LD_PRELOAD`")]
async fn a_full_disk_refuses_messages_until_it_has_space() {
    let file = File::new();
    let mut child = start("disk::child_that_fills_the_disk", "tests/servers/disk.c", &file);
    assert_eq!(child.receive().await.as_deref(), Some("done"));
    child.stop().await;
    assert_eq!(ids(&file.open("").await, "orders").await, ["0", "1", "2", "6"]);
    assert_eq!(file.select::<String>("PRAGMA integrity_check"), "ok");
}
