//! The main paths of the dashboard on each broker.

use std::time::Duration;

use lapin::BasicProperties;
use lapin::types::FieldTable;
use windlass::dashboard::Dashboard;
use windlass::overview::Overview;
use windlass::source::Cause;
use windlass::{Broker, Message};

use crate::sites::{Site, numbered, tool_on_each_broker};
use crate::support::rabbit::{QueueType, Raw};
use crate::support::{receive, serve};
use crate::web::Web;

tool_on_each_broker!(dead_letters_and_waiting_messages_are_viewed_and_repaired);

const HOUR: Duration = Duration::from_secs(3_600);

/// More views than the default delivery limit of a quorum queue allows.
const VIEWS: usize = 22;

async fn dashboard(broker: &Broker, queue: &str) -> Web {
    let router = Dashboard::new(Overview::new(broker).queues([queue])).behind_own_login().router().unwrap();
    Web::new(serve(router).await + "/")
}

/// Returns the URLs on a page that lead to another page of this name.
fn links(page: &str, name: &str) -> Vec<String> {
    let start = format!("=\"{name}?");
    let queries = page.split(&start).skip(1).map(|rest| rest.split('"').next().unwrap());
    queries.map(|query| format!("{name}?{}", query.replace("&#38;", "&"))).collect()
}

#[track_caller]
fn link(page: &str, name: &str) -> String {
    links(page, name).into_iter().next().unwrap_or_else(|| panic!("no link to {name}: {page}"))
}

#[track_caller]
fn expect(page: &str, texts: &[&str]) {
    texts.iter().for_each(|text| assert!(page.contains(text), "{text}: {page}"));
}

/// Presses a button, and confirms its question.
async fn act(web: &Web, button: &str, question: &str, result: &str) {
    let job = web.plan(button).await;
    expect(&web.get(&job).await, &[question]);
    expect(&web.confirm(&job).await, &[result]);
}

async fn dead_letters_and_waiting_messages_are_viewed_and_repaired(site: Site) {
    site.fail("tour", numbered(4), |_| Cause::new("validation").with_detail("no stock")).await;
    let broker = if site.broker.system() == "rabbitmq" { site.on_call().await } else { site.broker.clone() };
    let web = dashboard(&broker, "tour").await;
    expect(&web.until("overview", "queue?name=tour").await, &[broker.system()]);
    repair_dead_letters(&web).await;

    let source = site.broker.source("tour").await.unwrap();
    let mut arrived = Vec::new();
    for _ in 0..3 {
        let delivery = receive(&source).await;
        let message = &delivery.message;
        arrived.push(format!("{} {} {}", message.id(), message.attempt(), message.body().escape_ascii()));
        source.ack(delivery.receipt).await.unwrap();
    }
    source.close().await.unwrap();
    arrived.sort();
    assert_eq!(arrived, [r#"0 1 {\"number\": 0}"#, "2 1 [7]", r#"3 1 {\"number\": 3}"#]);

    repair_waiting_messages(&site, &web).await;
    let job = web.plan("plan-delete-queue?name=tour").await;
    web.plan(&job.replace("job?", "run?")).await;
    expect(&web.until(&job, "data-final").await, &["The queue was deleted"]);
}

/// Redrives the first of four dead letters, deletes the second, edits the third, and redrives the rest.
async fn repair_dead_letters(web: &Web) {
    let list = web.until("queue?name=tour", "4 dead letters").await;
    expect(&list, &["validation", "no stock"]);
    // Each link is used after further views and actions, which must not change what it selects.
    let letters = links(&list, "letter");
    let open = async |id: u32| {
        let page = web.get(letters.iter().find(|url| url.contains(&format!("&id={id}&"))).unwrap()).await;
        expect(&page, &["no stock", &format!("number&#34;: {id}")]);
        page
    };
    let redrive = link(&open(0).await, "plan-redrive");
    act(web, &redrive, "Redrive 1 dead letter?", "1 dead letter redriven").await;
    act(web, &link(&open(1).await, "plan-purge"), "Delete 1 dead letter?", "1 dead letter deleted").await;
    let editor = web.get(&link(&open(2).await, "edit")).await;
    let edit = link(&editor, "plan-edit") + " body=[7]";
    act(web, &edit, "Redrive 1 dead letter?", "1 dead letter redriven").await;

    let list = web.get("queue?name=tour").await;
    assert_eq!(links(&list, "letter").len(), 1, "{list}");
    act(web, &link(&list, "plan-redrive"), "Redrive 1 dead letter?", "1 dead letter redriven").await;
    expect(&web.get("queue?name=tour").await, &["0 dead letters"]);
}

async fn repair_waiting_messages(site: &Site, web: &Web) {
    site.fill("tour", numbered(2)).await;
    let list = web.get("messages?name=tour&list=ready").await;
    if ["rabbitmq", "aws_sqs"].contains(&site.broker.system()) {
        expect(&list, &["cannot be listed", "without delivering it"]);
        act(web, &link(&list, "plan-empty"), "2 messages?", "2 messages deleted").await;
        if site.name() == "rabbitmq" {
            site.broker.publish_after("tour", "{}", HOUR).await.unwrap();
            let button = link(&list, "plan-run-now");
            act(web, &button, "Run 1 delayed message now?", "1 delayed message made ready").await;
        }
        return;
    }
    let messages = links(&list, "message");
    assert_eq!(messages.len(), 2, "{list}");
    let page = web.get(&messages[1]).await;
    expect(&page, &["number&#34;: ", "Next attempt"]);
    if site.name() == "kafka" {
        return assert!(!page.contains("plan-") && !list.contains("plan-empty"), "{page}");
    }
    act(web, &link(&page, "plan-delete"), "Delete 1 waiting message?", "1 waiting message deleted").await;
    act(web, &link(&list, "plan-empty"), "Delete 1 message?", "1 message deleted").await;
    if site.name() != "nats" || !std::env::var("NATS_VERSION").is_ok_and(|version| version == "2.10") {
        delete_the_later_twin(site, web).await;
    }
}

async fn delete_the_later_twin(site: &Site, web: &Web) {
    for hours in [1, 24] {
        site.broker.publish_after("tour", Message::new("{}").with_id("twin"), hours * HOUR).await.unwrap();
    }
    let twins = links(&web.get("messages?name=tour&list=delayed").await, "message");
    let page = web.get(&twins[1]).await;
    act(web, &link(&page, "plan-delete"), "twin&#34;, due in 23h 59m", "1 waiting message deleted").await;
    let page = web.get(&twins[0]).await;
    act(web, &link(&page, "plan-run-now"), "twin&#34;, due in 59m", "1 delayed message made ready").await;
    expect(&web.get("messages?name=tour&list=delayed").await, &["No messages found"]);
}

mod views_cost_no_dead_letter_in_a_queue_with_the_default_delivery_limit {
    crate::sites::on_each_broker!(@ views_cost_no_dead_letter_in_a_queue_with_the_default_delivery_limit: rabbitmq, amqp10);
}

async fn views_cost_no_dead_letter_in_a_queue_with_the_default_delivery_limit(site: Site) {
    let raw = Raw::connect(&site.url.replace("amqp10:", "amqp:")).await;
    for queue in ["viewed", "viewed.dlq"] {
        raw.declare(queue, QueueType::Quorum, FieldTable::default()).await;
    }
    // Other programs often set no id.
    for body in [b"same", b"same", b"else"] {
        raw.publish_with("viewed.dlq", body, BasicProperties::default()).await;
    }
    let web = dashboard(&site.broker, "viewed").await;
    let letters = links(&web.get("queue?name=viewed").await, "letter");
    for _ in 0..VIEWS {
        expect(&web.get("queue?name=viewed").await, &["3 dead letters"]);
    }
    for letter in &letters {
        web.get(letter).await;
    }
    act(&web, "plan-purge?name=viewed", "Delete 3 dead letters?", "3 dead letters deleted").await;
}
