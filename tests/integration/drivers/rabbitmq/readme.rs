//! Runs the programs of the README one after the other on one queue, and ends each with SIGTERM.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;
use std::process::Stdio;

use futures::TryStreamExt;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use windlass::dead_letters::DeadLetters;
use windlass::source::DeadLetter;
use windlass::{Broker, Message};

use crate::support::processes::terminate;
use crate::support::rabbit::Node;
use crate::support::{bounded, scratch_folder, until};

/// The code of the README, and the calls that its text describes.
#[allow(clippy::print_stdout)]
mod programs {
    include!(concat!(env!("OUT_DIR"), "/readme.rs"));

    fn url() -> String {
        crate::support::child::arguments().remove(0)
    }

    #[test]
    #[ignore = "another test starts it"]
    fn child_that_serves() {
        main().unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "another test starts it"]
    async fn child_that_loops() {
        ship_in_a_loop(&windlass::open(&url()).await.unwrap()).await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "another test starts it"]
    async fn child_that_settles() {
        let broker = windlass::open(&url()).await.unwrap();
        announce(&broker).await.unwrap();
        ship_from_stock(&broker).await.unwrap();
    }
}

struct Shop {
    url: String,
    broker: Broker,
    labels: PathBuf,
    /// The number of each order that was shipped.
    shipped: Vec<u64>,
}

impl Shop {
    async fn order(&self, item: &str, numbers: Range<u64>) {
        let orders = numbers.map(|id| Message::from(serde_json::json!({"id": id, "item": item})));
        self.broker.publish_all("orders", orders).try_collect::<()>().await.unwrap();
    }

    /// Runs a program until this many orders are shipped in all.
    async fn run(&mut self, program: &str, total: usize) {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "--ignored", "--nocapture", &format!("readme::programs::{program}")]);
        command.env("WINDLASS_CHILD", &self.url).current_dir(&self.labels);
        let mut child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let (mut lines, mut running) = (BufReader::new(child.stdout.take().unwrap()).lines(), child.id());
        while let Some(line) = bounded("the program prints a line", lines.next_line()).await.unwrap() {
            let Some((_, order)) = line.split_once("shipped order ") else { continue };
            self.shipped.push(order.split(':').next().unwrap().parse().unwrap());
            running.take_if(|_| self.shipped.len() >= total).into_iter().for_each(terminate);
        }
        assert!(child.wait().await.unwrap().success(), "{program}");
    }
}

#[tokio::test]
async fn the_programs_share_one_queue_and_repeat_nothing() {
    let url = Node::shared().await.uri();
    let labels = scratch_folder().join("labels");
    std::fs::create_dir_all(&labels).unwrap();
    let mut shop = Shop { broker: windlass::open(&url).await.unwrap(), url, labels, shipped: Vec::new() };
    shop.run("child_that_serves", 1).await;

    shop.broker.publish("orders", &b"\xff\xfe"[..]).await.unwrap();
    for deploy in 1..=3 {
        shop.order("lamp", deploy * 2_000..(deploy + 1) * 2_000).await;
        shop.run("child_that_loops", shop.shipped.len() + 1_000).await;
    }
    shop.order("sofa", 9..10).await;
    shop.run("child_that_settles", 6_002).await;

    let orders = BTreeSet::from_iter(shop.shipped.iter().copied());
    assert_eq!(
        (shop.shipped.len(), orders),
        (6_002, BTreeSet::from_iter([7, 8].into_iter().chain(2_000..8_000)))
    );
    let letters = DeadLetters::new(&shop.broker, "orders").list().await.unwrap();
    let letters = Vec::from_iter(letters.iter().filter_map(DeadLetter::of));
    assert!(matches!(&letters[..], [only] if only.attempts == 1 && only.cause.code() == "validation:input"));
    until("the sofa waits", async || shop.broker.stats("orders").await.unwrap().ready == 0).await;
    std::fs::remove_dir_all(&shop.labels).unwrap();
}
