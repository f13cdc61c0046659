//! `move` between two brokers, when it is killed or stopped.

use std::collections::HashSet;
use std::ops::ControlFlow;

use windlass::dead_letters::DeadLetters;

use crate::program::{Program, finish, terminate};
use crate::sites::{Site, numbered};
use crate::support::{ledger, until};

/// Returns the number of messages in `orders.dlq`, and of their different ids.
async fn count(site: &Site) -> (u64, u64) {
    let (letters, mut ids) = (DeadLetters::new(&site.broker, "orders"), HashSet::new());
    let summary =
        letters.scan(|message| ControlFlow::Continue(_ = ids.insert(message.id().to_owned()))).await.unwrap();
    (summary.done, ids.len() as u64)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_from_redis_to_rabbitmq_that_is_killed_three_times_loses_nothing() {
    let (from, to, total) = (Site::redis().await, Site::rabbitmq().await, ledger::size(4_000));
    from.fill("orders", numbered(total)).await;
    to.broker.create_queue("orders").await.unwrap();
    let program = Program::new(&format!("{}?lease_ms=5000", from.url)).with("WINDLASS_TO_URL", &to.url);
    let arrived = async || to.broker.stats("orders.dlq").await.unwrap().ready;
    for kill in 1..=3 {
        let (before, mut child) =
            (arrived().await, program.start(&format!("move orders orders.dlq --rate {}", total / 10)));
        until("the move is running", async || arrived().await >= before + total / 10).await;
        assert!(child.try_wait().unwrap().is_none(), "the move ended before kill {kill}");
        child.kill().await.unwrap();
    }
    let child = program.start("move orders orders.dlq");
    // Each wait has its own bound, so a large ledger may be slow, but not stuck.
    for tenths in 4..=10 {
        until("the last move goes on", async || arrived().await >= total * tenths / 10).await;
    }
    let last = finish(child).await;
    last.expect(0, &["moved from orders to orders.dlq on another broker (rabbitmq)"]);
    assert!(!last.notes.contains("unknown environment variable"), "{last:?}");
    from.expect_counts("orders", 0, 0).await;
    let (copies, different) = count(&to).await;
    assert_eq!(different, total);
    println!("{total} messages, none lost, {} duplicates", copies - total);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_shows_its_progress_and_stops_without_duplicates() {
    let (from, to) = (Site::postgres().await, Site::nats().await);
    from.fill("orders", numbered(2_000)).await;
    to.broker.create_queue("orders").await.unwrap();
    let command = format!("move orders orders.dlq --to-url {}", to.url);
    let child = from.program.start(&format!("{command} --rate 10"));
    until("the move is running", async || to.broker.stats("orders.dlq").await.unwrap().ready > 30).await;
    terminate(&child);
    finish(child).await.expect(4, &[" of 2000", "run the command again"]);
    from.program.run(&command).await.expect(0, &["moved"]);
    assert_eq!(count(&to).await, (2_000, 2_000));
}

#[tokio::test]
async fn nats_drops_no_exported_message_as_a_duplicate_of_itself() {
    let site = Site::nats().await;
    site.fail("orders", vec![windlass::Message::new("{}").with_header("Nats-Msg-Id", "order-7")], |_| {
        "test".into()
    })
    .await;
    let exported = site.program.run("dlq export orders").await.output;
    site.program.feed("publish orders", exported).await.expect(0, &["1 message published"]);
    assert_eq!(site.broker.stats("orders").await.unwrap().ready, 1);
}

#[tokio::test]
async fn a_scan_finds_large_dead_letters_behind_small_ones() {
    for site in [Site::redis().await, Site::postgres().await] {
        let large = (0..40).map(|_| windlass::Message::new(vec![0; 1 << 20]));
        site.fill("orders.dlq", numbered(200).into_iter().chain(large).chain(numbered(1))).await;
        assert_eq!(count(&site).await, (241, 240));
    }
}
