//! What the first page and `status` claim about queues that are new to them, or gone.

use std::time::Duration;

use windlass::clock::ControlledClock;
use windlass::dashboard::Dashboard;
use windlass::memory::MemoryBroker;
use windlass::overview::Overview;
use windlass::source::{Cause, Nack};

use crate::dashboard::shop;
use crate::sites::{Site, numbered};
use crate::support::receive;
use crate::web::Web;

#[tokio::test]
async fn a_failing_queue_is_first_and_said_to_be_measured_until_it_is_flagged() {
    const STEP: Duration = Duration::from_secs(2);
    let clock = ControlledClock::new();
    let memory = MemoryBroker::with_clock(clock.clone());
    let (_idle, failing) = (memory.queue("accounts"), memory.queue("webhooks"));
    let source = failing.source();
    let fail = async || {
        failing.publish("{}");
        source.nack(receive(&source).await.receipt, Nack::retry_after(1_000 * STEP, "down")).await.unwrap();
        clock.advance(STEP).await;
    };
    let web = Web::serve(Dashboard::new(Overview::new(&memory.broker()))).await;
    // The second time, the page has been closed for minutes.
    for _ in 0..2 {
        for _ in 0..90 {
            fail().await;
        }
        for step in 0..=31 {
            let page = web.get("overview").await;
            let first = page.split("<tbody>").nth(1).unwrap().split("</tr>").next().unwrap();
            let is_measuring = first.contains(">measuring<") && page.contains("Still measuring");
            assert!(
                first.contains("webhooks") && is_measuring != first.contains("handler calls fail"),
                "{page}"
            );
            assert!(if is_measuring { step < 30 } else { step > 0 }, "{step}: {page}");
            assert_eq!(web.get("queue-live?name=webhooks").await.contains("Still measuring"), is_measuring);
            fail().await;
        }
    }
}

#[tokio::test]
async fn measuring_ends_after_a_minute_and_starts_again_after_a_gap() {
    let clock = ControlledClock::new();
    let broker = MemoryBroker::with_clock(clock.clone()).broker();
    broker.create_queue("reminders").await.unwrap();
    broker.publish_after("reminders", "{}", Duration::from_hours(1)).await.unwrap();
    let mut watch = Overview::new(&broker).watch();
    let mut found = Vec::new();
    for seconds in [0, 10, 20, 29, 1, 100, 30, 30] {
        clock.advance(Duration::from_secs(seconds)).await;
        found.push(watch.read().await.unwrap()[0].is_measuring);
    }
    assert_eq!(found, [true, true, true, true, false, true, true, false]);
}

#[tokio::test]
async fn status_says_that_it_is_measuring_and_counts_the_dead_letters_of_a_deleted_queue_once() {
    let site = Site::sqlite().await;
    site.fail("orders", numbered(2), |_| Cause::new("terminal")).await;
    site.broker.publish_after("orders", "{}", Duration::from_hours(1)).await.unwrap();
    site.program.run("status --interval 0s").await.expect(0, &["measuring: failing or hung handlers"]);
    assert_eq!(site.program.json("status").await[0]["measuring"], true);

    site.broker.delete_queue("orders").await.unwrap();
    let status = &site.program.json("status").await[0];
    assert_eq!((&status["ready"], &status["dead_letters"]), (&0.into(), &2.into()), "{status}");
}

#[tokio::test]
async fn a_deleted_queue_is_no_outage_and_its_dead_letters_are_in_one_total() {
    let (_, _, memory) = shop();
    memory.broker().delete_queue("orders").await.unwrap();
    let serve = async |names: &[&str]| {
        Web::serve(Dashboard::new(Overview::new(&memory.broker()).queues(names))).await
    };
    for names in [&[][..], &["orders.dlq"]] {
        let page = serve(names).await.get("overview").await;
        assert_eq!(page.matches(r#"<div class="value">2<"#).count(), 1, "{page}");
    }
    let page = serve(&["orders"]).await.get("queue?name=orders").await;
    assert!(page.contains("does not exist") && page.contains("declined twice"), "{page}");
    let cards = serve(&[]).await.get("queue-live?name=orders").await;
    assert!(cards.contains("no longer exists") && !(page + &cards).contains("unreachable"), "{cards}");
}
