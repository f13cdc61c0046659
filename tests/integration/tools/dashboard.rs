//! The dashboard: what it asks the broker, and what it shows during an outage.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use futures::FutureExt;
use futures::future::BoxFuture;
use reqwest::Method;
use windlass::broker::QueueStats;
use windlass::dashboard::Dashboard;
use windlass::engine::{Backend, BrokerFacts, Publish, View, Visitor};
use windlass::memory::{MemoryBroker, MemoryQueue, Operation};
use windlass::overview::Overview;
use windlass::{Broker, Error, ErrorKind, Message, MessageSource, Result};

use crate::sites::{Site, numbered};
use crate::web::Web;

pub(crate) fn letter(id: &str, cause: &str, error: &str) -> Message {
    let record =
        [("windlass-cause", cause), ("windlass-cause-detail", error), ("windlass-origin-queue", "orders")];
    Message::new("{}").with_id(id).with_headers(record.into_iter().collect())
}

/// Returns a dashboard, and its queue with the dead letters `a` and `b`.
pub(crate) fn shop() -> (Dashboard, MemoryQueue, MemoryBroker) {
    let memory = MemoryBroker::new();
    let orders = memory.queue("orders");
    memory.queue("orders.dlq").publish(letter("a", "terminal", "declined"));
    memory.queue("orders.dlq").publish(letter("b", "terminal", "declined twice"));
    (Dashboard::new(Overview::new(&memory.broker())), orders, memory)
}

pub(crate) async fn status(web: &Web, method: Method, path: &str, headers: &[(&str, &str)]) -> u16 {
    web.send(method, path, headers).await.status().as_u16()
}

#[tokio::test]
async fn a_read_only_dashboard_changes_nothing() {
    let web = Web::serve(shop().0.read_only(true)).await;
    for path in ["queue?name=orders", "letter?name=orders&id=a"] {
        let page = web.get(path).await;
        assert!(page.contains("declined") && !page.contains("plan-"), "{page}");
    }
    for path in ["plan-purge?name=orders", "plan-redrive?name=orders", "run?id=1"] {
        assert_eq!(status(&web, Method::POST, path, &[]).await, 403);
    }
}

#[tokio::test]
async fn only_the_chosen_queues_can_be_read() {
    let (_, _, memory) = shop();
    memory.queue("mails");
    let web = Web::serve(Dashboard::new(Overview::new(&memory.broker()).queues(["mails"]))).await;
    let overview = web.get("overview").await;
    assert!(overview.contains("mails") && !overview.contains("orders"), "{overview}");
    web.get("queue?name=mails").await;
    for (method, page) in [(Method::GET, "queue"), (Method::GET, "letter"), (Method::POST, "plan-purge")] {
        assert_eq!(status(&web, method, &format!("{page}?name=orders&id=a"), &[]).await, 404);
    }
}

#[tokio::test]
async fn a_job_runs_once_and_only_on_the_dead_letters_of_its_question() {
    let (dashboard, orders, memory) = shop();
    let web = Web::serve(dashboard).await;
    // The first group has the error `declined`, which the other error contains.
    let page = web.get("queue?name=orders").await;
    let kind = page.split("kind=").nth(1).unwrap().split('"').next().unwrap();
    let job = web.plan(&format!("plan-redrive?name=orders&kind={kind}")).await;
    assert!(web.get(&job).await.contains("Redrive 1 dead letter?"));
    assert_eq!(orders.dead_letters().len(), 2);

    memory.queue("orders.dlq").publish(letter("late", "terminal", "declined"));
    for _ in 0..2 {
        assert!(web.confirm(&job).await.contains("1 dead letter redriven"));
    }
    let ids = |messages: Vec<Message>| Vec::from_iter(messages.iter().map(|message| message.id().to_owned()));
    assert_eq!(
        (ids(orders.messages()), ids(orders.dead_letters())),
        (vec!["a".into()], vec!["b".into(), "late".into()])
    );
    assert_eq!(status(&web, Method::POST, "run?id=unknown", &[]).await, 404);
    // A mistyped condition must not select all.
    assert_eq!(status(&web, Method::POST, "plan-purge?name=orders&cuase=x", &[]).await, 400);
}

#[tokio::test]
async fn a_slow_redrive_shows_its_progress_and_can_be_stopped() {
    let (dashboard, orders, memory) = shop();
    (0..998)
        .for_each(|number| memory.queue("orders.dlq").publish(letter(&number.to_string(), "terminal", "")));
    let web = Web::serve(dashboard).await;
    let job = web.plan("plan-redrive?name=orders").await;
    web.plan(&(job.replace("job?", "run?") + " rate=1")).await;
    orders.until(|orders| orders.messages().len() >= 2).await.unwrap();
    assert!(web.get(&job.replace("job?", "job-live?")).await.contains(" of 1,000 dead letters redriven…"));
    web.plan(&job.replace("job?", "stop?")).await;
    web.until(&job, "Not processed").await;
    assert_eq!(orders.messages().len() + orders.dead_letters().len(), 1_000);
}

#[tokio::test]
async fn dead_letters_with_the_same_id_and_body_have_their_own_pages() {
    let (dashboard, orders, memory) = shop();
    for tenant in ["acme", "globex"] {
        memory.queue("orders.dlq").publish(letter("twin", "terminal", "").with_header("tenant", tenant));
    }
    let web = Web::serve(dashboard).await;
    let page = web.get("queue?name=orders&id=twin&oldest_first=true").await;
    let query = page.rsplit("href=\"letter").next().unwrap().split('"').next().unwrap().replace("&#38;", "&");
    assert!(web.get(&format!("letter{query}")).await.contains("globex"));
    web.confirm(&web.plan(&format!("plan-purge{query}")).await).await;
    assert_eq!(orders.dead_letters()[2].headers().get("tenant"), Some(&"acme".into()));
}

#[tokio::test]
async fn the_totals_count_a_shared_dead_letter_queue_once_and_say_what_they_lack() {
    let (_, _, memory) = shop();
    memory.queue("mails");
    let options = windlass::source::SourceOptions::default().with_dead_letter_queue("orders.dlq");
    let overview = Overview::new(&memory.broker()).queues(["orders", "mails", "missing"]).options(options);
    let page = Web::serve(Dashboard::new(overview)).await.get("overview").await;
    assert!(page.contains(r#"<div class="value">2<"#) && page.contains("1 of the queues cannot"), "{page}");
}

#[tokio::test]
async fn a_failed_job_shows_its_error() {
    let (dashboard, orders, _) = shop();
    orders.fail_next(
        Operation::Publish,
        Error::new(ErrorKind::Refused, "publish").with_message("the disk is full"),
    );
    let web = Web::serve(dashboard).await;
    let page = web.confirm(&web.plan("plan-redrive?name=orders&id=a").await).await;
    assert!(page.contains("the disk is full") && page.contains("0 of 1 dead letter redriven"), "{page}");
    assert_eq!(orders.dead_letters().len(), 2);
}

/// A broker of another author, which counts the messages that are asked for. Its sources never open.
struct Watched(Broker, Arc<AtomicU32>);

impl Backend for Watched {
    fn facts(&self) -> BrokerFacts {
        BrokerFacts::new("watched")
    }

    fn source<'a>(&'a self, _: View<'a>) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        self.1.fetch_add(1, Ordering::SeqCst);
        std::future::pending().boxed()
    }

    fn publish<'a>(&'a self, request: Publish<'a>) -> BoxFuture<'a, Result<()>> {
        self.0.publish(request.queue, request.message).boxed()
    }

    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        self.0.create_queue(queue).boxed()
    }

    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>> {
        self.0.delete_queue(queue).boxed()
    }

    fn stats<'a>(&'a self, view: View<'a>) -> BoxFuture<'a, Result<QueueStats>> {
        self.0.stats(view.queue).boxed()
    }

    fn scan<'a>(&'a self, view: View<'a>, mut visitor: Visitor<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut messages = self.0.browse(view.queue, usize::MAX).await?.into_iter();
            while visitor.wanted() > 0
                && let Some(message) = messages.next()
            {
                self.1.fetch_add(1, Ordering::SeqCst);
                visitor.visit(message);
            }
            Ok(())
        })
    }
}

#[tokio::test]
async fn live_counts_read_no_message_and_a_running_job_keeps_readers_out() {
    let ((_, orders, memory), reads) = (shop(), Arc::new(AtomicU32::new(0)));
    let broker = Broker::new(Watched(memory.broker(), Arc::clone(&reads)));
    let web = Web::serve(Dashboard::new(Overview::new(&broker).queues(["orders"]))).await;
    web.get("overview").await;
    (0..1_234).for_each(|_| orders.publish("{}"));
    web.until("overview-live", "1,234").await;
    web.until("queue-live?name=orders", "1,234").await;
    assert_eq!(reads.load(Ordering::SeqCst), 0);

    assert!(web.get("queue?name=orders").await.contains("declined twice"));
    let job = web.plan("plan-redrive?name=orders").await;
    web.plan(&job.replace("job?", "run?")).await;
    web.until(&job, "0 of 2 dead letters redriven…").await;
    let page = web.get("queue?name=orders").await;
    assert_eq!(status(&web, Method::POST, "plan-purge?name=orders", &[]).await, 409);
    assert!(page.contains("Show its progress") && !page.contains("declined"), "{page}");
}

#[tokio::test]
async fn the_page_of_a_long_dead_letter_queue_reads_only_its_start_and_says_so() {
    let memory = MemoryBroker::new();
    let reads = Arc::new(AtomicU32::new(0));
    memory.queue("orders");
    let dead_letters = memory.queue("orders.dlq");
    // A custom driver has the smaller sample.
    (0..1_000).for_each(|number| dead_letters.publish(letter(&format!("m-{number}"), "terminal", "")));
    let broker = Broker::new(Watched(memory.broker(), Arc::clone(&reads)));
    let web = Web::serve(Dashboard::new(Overview::new(&broker).queues(["orders"]))).await;
    assert!(!web.get("queue?name=orders&id=m-1").await.contains("partial"), "it has read all");

    (0..2).for_each(|_| dead_letters.publish(letter("late", "panic", "")));
    for (filter, text) in [("", ">m-999<"), ("&cause=panic", "0 of the first 1,000 dead letters")] {
        reads.store(0, Ordering::SeqCst);
        let page = web.get(&format!("queue?name=orders{filter}")).await;
        assert_eq!(reads.load(Ordering::SeqCst), 1_000);
        for text in [text, "This summary is partial", "has 1,002 dead letters", "read_all=true"] {
            assert!(page.contains(text), "{text}: {page}");
        }
        assert!(!page.contains("Newest first<") && !page.contains("another consumer"), "{page}");
        assert_eq!(page.contains("plan-purge"), page.contains("apply to the whole queue"));
    }
    let page = web.get("queue?name=orders&cause=panic&read_all=true").await;
    assert!(page.contains("2 of 1,002 dead letters") && !page.contains("partial"), "{page}");
    assert!(web.get(&web.plan("plan-purge?name=orders").await).await.contains("Delete 1,002 dead letters?"));

    (0..9_000).for_each(|_| dead_letters.publish(letter("later", "panic", "")));
    let web = Web::serve(Dashboard::new(Overview::new(&memory.broker()))).await;
    assert!(web.get("queue?name=orders&id=m-1").await.contains("1 of the first 10,000 dead letters"));
}

#[tokio::test]
async fn a_broker_that_is_down_or_silent_is_shown_as_unreachable() {
    let site = Site::redis().await;
    site.fill("orders", numbered(1_234)).await;
    let (server, web) = (site.server.as_ref().unwrap(), Web::of_program(&site.program, "dashboard").await);
    web.until("overview-live", "1,234").await;
    for is_killed in [false, true] {
        if is_killed {
            server.kill()
        } else {
            server.freeze()
        }
        for path in ["overview-live", "queue?name=orders"] {
            let page = web.until(path, "The broker is unreachable").await;
            assert!(page.contains(">?<") && !page.contains(">0<") && !page.contains(">1,234<"), "{page}");
        }
        if is_killed {
            server.restart().await
        } else {
            server.thaw()
        }
        assert!(!web.until("overview-live", ">0<").await.contains("unreachable"));
    }
}
