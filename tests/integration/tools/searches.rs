//! The dashboard's filters, and the pages of their results.

use reqwest::Method;
use windlass::Message;
use windlass::dashboard::Dashboard;
use windlass::dead_letters::DeadLetters;
use windlass::memory::MemoryBroker;
use windlass::overview::Overview;

use crate::dashboard::{letter, shop, status};
use crate::pages::link;
use crate::web::Web;

pub(crate) fn died_at(letter: Message, second: u64) -> Message {
    letter.with_header("windlass-dead-lettered-at", i64::try_from(second).unwrap())
}

fn ids(page: &str) -> Vec<u64> {
    page.split(">m-").skip(1).map(|rest| rest.split('<').next().unwrap().parse().unwrap()).collect()
}

fn button(page: &str, label: &str) -> Option<String> {
    let (before, _) = page.split_once(&format!("\">{label}<"))?;
    Some(before.rsplit('"').next().unwrap().replace("&#38;", "&"))
}

#[tokio::test]
async fn each_dead_letter_is_on_one_page_while_the_queue_changes_its_order_and_its_content() {
    for is_oldest_first in [false, true] {
        let memory = MemoryBroker::new();
        let (_orders, letters) = (memory.queue("orders"), memory.queue("orders.dlq"));
        // Nothing tells the 60 dead letters with the number 70 apart.
        let mut numbers = Vec::from_iter((0..150).chain([70; 59]));
        let numbered = |number| died_at(letter(&format!("m-{number}"), "terminal", ""), 1_000 + number / 50);
        numbers.iter().for_each(|number| letters.publish(numbered(*number)));
        let web = Web::serve(Dashboard::new(Overview::new(&memory.broker()))).await;
        let (mut shown, mut next) =
            (Vec::new(), Some(format!("queue?name=orders&oldest_first={is_oldest_first}")));
        while let Some(path) = next {
            let page = web.get(&path).await;
            assert_eq!(button(&page, "Previous").is_some(), !shown.is_empty());
            shown.extend(ids(&page));
            next = button(&page, "Next");

            let first = DeadLetters::new(&memory.broker(), "orders").cause("terminal").limit(21);
            let moved = first.list().await.unwrap();
            first.purge().await.unwrap();
            moved.into_iter().for_each(|letter| letters.publish(letter));
            letters
                .publish(died_at(letter("passed", "terminal", ""), if is_oldest_first { 1 } else { 2_000 }));
        }
        numbers.sort_unstable();
        if !is_oldest_first {
            numbers.reverse();
        }
        assert_eq!(shown, numbers);
    }
}

#[tokio::test]
async fn the_previous_page_is_the_one_that_was_shown_before() {
    let (dashboard, _, memory) = shop();
    (0..80).for_each(|number| {
        memory.queue("orders.dlq").publish(letter(&format!("m-{number}"), "terminal", ""))
    });
    let web = Web::serve(dashboard).await;
    let follow = async |page: &str, label| web.get(&button(page, label).unwrap()).await;
    let second = follow(&web.get("queue?name=orders").await, "Next").await;
    let third = follow(&second, "Next").await;
    assert!(third.contains("51 to 75 of 82"), "{third}");
    assert_eq!(ids(&follow(&third, "Previous").await), ids(&second));
}

#[tokio::test]
async fn spaces_around_a_name_are_ignored_unless_the_message_has_them() {
    let (dashboard, _, memory) = shop();
    let full = letter("c", "panic", "").with_kind("paid").with_key("acme").with_header("tenant", "initech");
    [full, letter("d ", "terminal", "")]
        .into_iter()
        .for_each(|letter| memory.queue("orders.dlq").publish(letter));
    let web = Web::serve(dashboard).await;
    for (filter, count) in [
        ("id=c+", 1),
        ("id=d+", 1),
        ("cause=+panic", 1),
        ("message_kind=paid%09", 1),
        ("key=acme%C2%A0", 1),
        ("header=tenant+%3D+initech", 1),
        ("header=tenant+", 1),
        ("header=tenant%3D", 0),
        ("id=+", 0),
    ] {
        let page = web.get(&format!("queue?name=orders&{filter}")).await;
        assert!(page.contains(&format!("{count} of 4 dead letters")), "{filter}: {page}");
        assert_eq!(page.matches("Remove this filter").count(), 1, "{filter}");
    }
}

#[tokio::test]
async fn a_group_is_still_shown_when_a_search_within_it_finds_nothing() {
    let web = Web::serve(shop().0).await;
    let group =
        link(&web.get("queue?name=orders").await, "queue?name=orders&#38;label=").replace("&#38;", "&");
    let page = web.get(&format!("{group}&error=twice")).await;
    assert!(page.contains("0 of 2 dead letters") && page.contains("<q>terminal: declined</q>"), "{page}");
    assert!(page.contains(r#"href="queue?name=orders&#38;error=twice" title="Remove"#), "{page}");
}

#[tokio::test]
async fn an_age_that_cannot_be_applied_never_selects_all() {
    let web = Web::serve(shop().0).await;
    for (method, path) in [
        (Method::GET, "queue?name=orders&older_than=last+week"),
        (Method::POST, "plan-purge?name=orders&older_than=7"),
        (Method::POST, "plan-redrive?name=orders&newer_than=+"),
        (Method::GET, "messages?name=orders&older_than=7d"),
        (Method::POST, "plan-delete?name=orders&older_than=7d"),
        (Method::POST, "plan-empty?name=orders&newer_than=7d"),
    ] {
        assert_eq!(status(&web, method, path, &[]).await, 400, "{path}");
    }
}
