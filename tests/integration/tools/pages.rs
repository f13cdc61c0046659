//! The pages for the live queue and for repairs, and pages with ugly messages.

use std::time::Duration;

use reqwest::Method;
use windlass::Message;
use windlass::dashboard::Dashboard;
use windlass::memory::MemoryBroker;
use windlass::overview::Overview;

use crate::dashboard::letter;
use crate::web::Web;

/// Returns the first link of a page that starts with this text.
pub(crate) fn link(page: &str, start: &str) -> String {
    let rest = page.split(&format!("href=\"{start}")).nth(1).unwrap_or_else(|| panic!("{start}: {page}"));
    format!("{start}{}", rest.split('"').next().unwrap().replace("&#38;", "&"))
}

#[tokio::test]
async fn each_page_stays_small_and_keeps_its_direction_whatever_a_message_contains() {
    let large = |text: &str| text.repeat((1 << 20) / text.len());
    let nested = format!("{}{}{}", "[".repeat(100), large("1,") + "1", "]".repeat(100));
    for text in [large("<"), large("\u{202e}"), large("\0"), large("e\u{301}\u{301}"), large("\n"), nested] {
        let memory = MemoryBroker::new();
        let ugly =
            letter(&text, &text, &text).with_body(text.clone()).with_kind(&text).with_header(&text, &*text);
        let ugly = ugly.with_content_type(&text).with_correlation_id(&text);
        let ugly =
            (0..2_000).fold(ugly, |message, number| message.with_header(format!("h{number}"), "value"));
        ["orders", "orders.dlq"].into_iter().for_each(|queue| memory.queue(queue).publish(ugly.clone()));
        let web = Web::serve(Dashboard::new(Overview::new(&memory.broker()))).await;
        let (letters, waiting) = (web.get("queue?name=orders").await, web.get("messages?name=orders").await);
        let (letter, message) =
            (web.get(&link(&letters, "letter?")).await, web.get(&link(&waiting, "message?")).await);
        let (editor, job) = (
            web.get(&link(&letter, "edit?")).await,
            web.get(&web.plan("plan-purge?name=orders").await).await,
        );
        for page in [&letters, &waiting, &letter, &message, &editor, &job] {
            assert!(
                page.len() < 250_000 && !page.contains(['\u{202e}', '\0']),
                "{} bytes for {:?}",
                page.len(),
                &text[..3]
            );
        }
        assert!(letter.contains("is truncated") && letter.contains("more."));
        assert_eq!(letters.contains("⟨U+202E⟩"), text.starts_with('\u{202e}'));
    }
}

#[tokio::test]
async fn dead_letters_start_with_the_newest_and_waiting_messages_with_the_next() {
    let memory = MemoryBroker::new();
    for id in (10..70).map(|number| format!("m-{number}")) {
        memory.queue("orders").publish(Message::new("{}").with_id(&id));
        memory.queue("orders.dlq").publish(letter(&id, "terminal", ""));
    }
    let web = Web::serve(Dashboard::new(Overview::new(&memory.broker()))).await;
    for (path, first, last, has_next) in [
        ("queue?name=orders", "69", "45", true),
        ("queue?name=orders&skip=50", "19", "10", false),
        ("queue?name=orders&oldest_first=true&skip=25", "35", "59", true),
        ("messages?name=orders", "10", "34", true),
        ("messages?name=orders&skip=35", "45", "69", false),
    ] {
        let page = web.get(path).await;
        let ids = Vec::from_iter(page.split(">m-").skip(1).map(|rest| &rest[..2]));
        assert_eq!((ids[0], ids[ids.len() - 1], page.contains(">Next<")), (first, last, has_next), "{path}");
    }
}

#[tokio::test]
async fn repairs_are_refused_when_read_only_and_for_conditions_that_they_would_ignore() {
    let memory = MemoryBroker::new();
    memory.queue("orders").publish("{}");
    memory.broker().publish_after("orders", "{}", Duration::from_secs(600)).await.unwrap();
    let dashboard = Dashboard::new(Overview::new(&memory.broker()));
    let (closed, open) = (Web::serve(dashboard.clone().read_only(true)).await, Web::serve(dashboard).await);
    assert!(open.get("messages?name=orders&list=delayed").await.contains("plan-"));
    assert!(!closed.get("messages?name=orders&list=delayed").await.contains("plan-"));
    for task in ["edit", "run-now", "delete", "empty", "delete-queue"] {
        assert_eq!(closed.send(Method::POST, &format!("plan-{task}?name=orders"), &[]).await.status(), 403);
    }
    for path in ["empty?name=orders&id=a", "delete?name=orders&cause=panic", "purge?name=orders&list=ready"] {
        assert_eq!(open.send(Method::POST, &format!("plan-{path}"), &[]).await.status(), 400, "{path}");
    }
}

#[tokio::test]
async fn a_broker_that_cannot_list_says_why_and_offers_only_its_own_repairs() {
    let broker = windlass::open("memory:?like=sqs").await.unwrap();
    broker.create_queue("orders").await.unwrap();
    broker.publish("orders", "{}").await.unwrap();
    let web = Web::serve(Dashboard::new(Overview::new(&broker))).await;
    let page = web.get("messages?name=orders").await;
    assert!(page.contains("uses up one of its attempts") && !page.contains("plan-delete?"), "{page}");
    let job = web.plan("plan-empty?name=orders").await;
    assert!(web.get(&job).await.contains("messages in flight will also be deleted"));
    assert!(web.confirm(&job).await.contains("1 message deleted"));
    assert_eq!(broker.stats("orders").await.unwrap().ready, 0);
}

#[tokio::test]
async fn dead_letters_are_listed_by_their_age_whatever_the_order_of_their_queue() {
    let memory = MemoryBroker::new();
    let _orders = memory.queue("orders");
    for second in [20_i64, 30, 10] {
        let letter = letter(&format!("m-{second}"), "terminal", "");
        memory.queue("orders.dlq").publish(letter.with_header("windlass-dead-lettered-at", second));
    }
    let web = Web::serve(Dashboard::new(Overview::new(&memory.broker()))).await;
    for (query, expected) in [("", ["30", "20", "10"]), ("&oldest_first=true", ["10", "20", "30"])] {
        let page = web.get(&format!("queue?name=orders{query}")).await;
        assert_eq!(Vec::from_iter(page.split(">m-").skip(1).map(|rest| &rest[..2])), expected);
    }
}
