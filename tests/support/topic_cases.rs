//! Tests of `broadcast`, `subscribe` and `claim` for every broker that has them. [`topic_tests`] runs all of them.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use windlass::dead_letters::DeadLetters;
use windlass::memory::MemoryBroker;
use windlass::source::{DeadLetter, Health, Nack};
use windlass::{Broker, ErrorKind, Message, MessageSource, Result};

use super::child::{Child, arguments, send, stop_signal};
use super::wait::{bounded, receive, until, until_some};

/// Creates a test for each of these [`cases`](super::cases::cases). The expression is a future that returns a [`Site`]:
/// the URL of a server as a `String`, or a `MemoryBroker`.
#[macro_export]
macro_rules! topic_tests {
    ($site:expr; $($exceptions:tt)*) => {
        async fn topic_site() -> $crate::support::topic_cases::Site {
            $crate::support::topic_cases::Site::new($site.await, module_path!())
        }

        #[tokio::test]
        #[ignore = "started by `the_queues_of_a_killed_process_go_away`"]
        async fn child_that_owns_queues() {
            $crate::support::topic_cases::own_queues_as_child().await;
        }

        $crate::support::cases::cases! {
            topic_cases,
            tokio::test,
            [
                a_claimed_queue_has_one_owner_and_ends_with_it: topic_site(),
                one_of_many_claims_at_once_succeeds: topic_site(),
                a_claim_leaves_an_ordinary_queue_alone: topic_site(),
                a_claimed_queue_has_no_other_source: topic_site(),
                a_claimed_queue_cannot_be_created: topic_site(),
                a_released_claim_still_belongs_to_its_owner: topic_site(),
                a_claim_that_is_dropped_unused_is_free_again: topic_site(),
                closing_a_broker_frees_its_claims: topic_site(),
                a_claimed_queue_receives_delayed_messages_of_other_connections: topic_site(),
                the_dead_letters_of_a_claimed_queue_outlive_it: topic_site(),
                closing_a_claim_keeps_a_queue_that_has_replaced_it: topic_site(),
                a_deleted_claim_takes_nothing_from_a_rival_and_is_regained: topic_site(),
                a_source_of_a_deleted_queue_takes_nothing_from_a_claim_of_that_name: topic_site(),
                a_message_that_is_confirmed_during_a_claim_arrives: topic_site(),
                each_subscriber_gets_a_broadcast: topic_site(),
                broadcasts_keep_their_order_and_their_topic: topic_site(),
                a_retry_reaches_only_its_subscriber: topic_site(),
                subscribers_share_the_dead_letter_queue_of_their_topic: topic_site(),
                broadcasts_succeed_while_subscribers_come_and_go: topic_site(),
                the_queues_of_a_killed_process_go_away: topic_site(),
            ]
            $($exceptions)*
        }
    };
}
pub use topic_tests;

/// A broker to which a test can connect several times.
pub struct Site {
    place: Place,
    /// The path of the test that runs as a child process.
    child: String,
}

pub enum Place {
    Url(String),
    Memory(MemoryBroker),
}

impl From<String> for Place {
    fn from(url: String) -> Self {
        Self::Url(url)
    }
}

impl From<MemoryBroker> for Place {
    fn from(memory: MemoryBroker) -> Self {
        Self::Memory(memory)
    }
}

impl Site {
    pub fn new(place: impl Into<Place>, module: &str) -> Self {
        let path = module.split("::").skip(1).chain(["child_that_owns_queues"]);
        Self { place: place.into(), child: Vec::from_iter(path).join("::") }
    }

    async fn connect(&self) -> Broker {
        match &self.place {
            Place::Url(url) => windlass::open(url).await.unwrap(),
            Place::Memory(memory) => memory.broker(),
        }
    }

    async fn connect_twice(&self) -> (Broker, Broker) {
        (self.connect().await, self.connect().await)
    }

    /// Starts a process that claims `queue` and subscribes to `topic`, with a short lease. Waits until it has both.
    pub async fn start_owner(&self, queue: &str, topic: &str) -> Child {
        let Place::Url(url) = &self.place else { panic!("another process needs a URL") };
        let url = format!("{url}{}lease_ms=2000", if url.contains('?') { '&' } else { '?' });
        let mut child = Child::start(&self.child, &[&url, queue, topic]);
        assert_eq!(child.receive().await.as_deref(), Some("ready"));
        child
    }
}

pub async fn own_queues_as_child() {
    let [url, queue, topic] = arguments().try_into().unwrap();
    let broker = windlass::open(&url).await.unwrap();
    let _sources = (broker.claim(&queue).await.unwrap(), broker.subscribe(&topic).await.unwrap());
    send("ready");
    stop_signal().await;
}

fn kind<T>(result: Result<T>) -> ErrorKind {
    result.err().expect("an error").kind()
}

fn message(id: &str) -> Message {
    Message::new("{}").with_id(id)
}

/// Receives and acks a message, after any errors. Returns its id.
pub async fn receive_id(source: &dyn MessageSource) -> String {
    let delivery = until_some("a message comes", async || source.receive().await.ok()).await;
    source.ack(delivery.receipt).await.unwrap();
    delivery.message.id().to_owned()
}

async fn dead_letters(broker: &Broker, queue: &str, count: usize) -> Vec<Message> {
    let browse = async || broker.browse(queue, 10).await.ok().filter(|found| found.len() == count);
    until_some("the dead letters arrive", browse).await
}

pub async fn a_claimed_queue_has_one_owner_and_ends_with_it(site: &Site) {
    let ((broker, other), queue) = (site.connect_twice().await, "claimed");
    let owner = broker.claim(queue).await.unwrap();
    assert_eq!(owner.queue_name(), queue);
    assert_eq!(
        [kind(broker.claim(queue).await), kind(other.claim(queue).await)],
        [ErrorKind::AlreadyClaimed; 2]
    );
    other.publish(queue, "old").await.unwrap();
    owner.close().await.unwrap();
    assert_eq!(kind(other.publish(queue, "late").await), ErrorKind::Unroutable);
    assert_eq!(kind(other.stats(queue).await), ErrorKind::NotFound);
    let owner = other.claim(queue).await.unwrap();
    broker.publish(queue, "new").await.unwrap();
    let message = receive(&owner).await.message;
    assert_eq!(message.body(), "new");
}

pub async fn one_of_many_claims_at_once_succeeds(site: &Site) {
    let (broker, other) = site.connect_twice().await;
    let claims = (0..10).map(|index| if index % 2 == 0 { &broker } else { &other }.claim("popular"));
    let claims = join_all(claims).await;
    let kinds: Vec<_> = claims.iter().filter_map(|claim| Some(claim.as_ref().err()?.kind())).collect();
    assert_eq!(kinds, [ErrorKind::AlreadyClaimed; 9]);
}

pub async fn a_claim_leaves_an_ordinary_queue_alone(site: &Site) {
    let (broker, queue) = (site.connect().await, "ordinary");
    broker.create_queue(queue).await.unwrap();
    broker.publish(queue, "{}").await.unwrap();
    let error = broker.claim(queue).await.err().unwrap();
    assert!(error.kind() == ErrorKind::AlreadyClaimed && !error.is_transient(), "{error}");
    broker.close().await.unwrap();
    let other = site.connect().await;
    until("the message is ready", async || other.stats(queue).await.unwrap().ready == 1).await;
}

pub async fn a_claimed_queue_has_no_other_source(site: &Site) {
    let (broker, other) = site.connect_twice().await;
    let _owner = broker.claim("private").await.unwrap();
    assert_eq!(kind(other.source("private").await), ErrorKind::AlreadyClaimed);
}

/// Otherwise, a queue that seems durable would end with its owner.
pub async fn a_claimed_queue_cannot_be_created(site: &Site) {
    let ((broker, other), queue) = (site.connect_twice().await, "uncreated");
    let owner = broker.claim(queue).await.unwrap();
    assert_eq!(kind(other.create_queue(queue).await), ErrorKind::AlreadyClaimed);
    owner.close().await.unwrap();
    other.create_queue(queue).await.unwrap();
    other.source(queue).await.unwrap();
}

pub async fn a_released_claim_still_belongs_to_its_owner(site: &Site) {
    let ((broker, other), queue) = (site.connect_twice().await, "released");
    let owner = broker.claim(queue).await.unwrap();
    owner.release().await.unwrap();
    assert_eq!(
        [kind(broker.claim(queue).await), kind(other.claim(queue).await)],
        [ErrorKind::AlreadyClaimed; 2]
    );
    broker.publish(queue, message("a")).await.unwrap();
    assert_eq!(receive_id(&*owner).await, "a");
}

pub async fn a_claim_that_is_dropped_unused_is_free_again(site: &Site) {
    let (broker, other) = site.connect_twice().await;
    drop(broker.claim("dropped").await.unwrap());
    let freed = super::until_at_most(Duration::from_secs(20), async || other.claim("dropped").await.ok());
    assert!(freed.await.is_some(), "only the lease has freed the queue");
}

pub async fn closing_a_broker_frees_its_claims(site: &Site) {
    let (broker, other) = site.connect_twice().await;
    let _owner = broker.claim("left").await.unwrap();
    broker.close().await.unwrap();
    other.claim("left").await.unwrap();
}

pub async fn a_claimed_queue_receives_delayed_messages_of_other_connections(site: &Site) {
    let (broker, other) = site.connect_twice().await;
    let owner = broker.claim("claimed-later").await.unwrap();
    let delay = Duration::from_millis(10);
    other.publish_after("claimed-later", "{}", delay).await.unwrap();
    for attempt in 1..=2 {
        let delivery = receive(&owner).await;
        assert_eq!(delivery.message.attempt(), attempt);
        owner.nack(delivery.receipt, Nack::retry_after(delay, "test")).await.unwrap();
    }
}

pub async fn the_dead_letters_of_a_claimed_queue_outlive_it(site: &Site) {
    let (broker, other) = site.connect_twice().await;
    let owner = broker.claim("mortal").await.unwrap();
    broker.publish("mortal", message("a")).await.unwrap();
    owner.nack(receive(&owner).await.receipt, Nack::dead_letter("test")).await.unwrap();
    owner.close().await.unwrap();
    assert_eq!(kind(other.stats("mortal").await), ErrorKind::NotFound);
    let letter = dead_letters(&broker, "mortal.dlq", 1).await.remove(0);
    assert_eq!((letter.id(), &*DeadLetter::of(&letter).unwrap().queue), ("a", "mortal"));
}

pub async fn closing_a_claim_keeps_a_queue_that_has_replaced_it(site: &Site) {
    let (broker, queue) = (site.connect().await, "claim-replaced");
    let owner = broker.claim(queue).await.unwrap();
    broker.delete_queue(queue).await.unwrap();
    broker.create_queue(queue).await.unwrap();
    broker.publish(queue, "{}").await.unwrap();
    owner.close().await.unwrap();
    assert_eq!(broker.browse(queue, 1).await.unwrap().len(), 1);
}

pub async fn a_deleted_claim_takes_nothing_from_a_rival_and_is_regained(site: &Site) {
    let ((broker, other), queue) = (site.connect_twice().await, "usurped");
    let owner = broker.claim(queue).await.unwrap();
    owner.release().await.unwrap();
    broker.delete_queue(queue).await.unwrap();
    let rival = other.claim(queue).await.unwrap();
    other.publish(queue, message("a")).await.unwrap();
    let error = bounded("the loss is reported", owner.receive()).await.unwrap_err();
    assert!(error.kind() == ErrorKind::AlreadyClaimed && error.is_transient(), "{error}");
    assert!(matches!(owner.health(), Health::NotReady { .. }), "{:?}", owner.health());
    assert_eq!(receive_id(&*rival).await, "a");
    rival.close().await.unwrap();
    let publish = until("the first owner has the queue again", async || {
        other.publish(queue, message("b")).await.is_ok()
    });
    assert_eq!(tokio::join!(receive_id(&*owner), publish).0, "b");
    until("the source is ready", async || owner.health() == Health::Ready).await;
}

pub async fn a_source_of_a_deleted_queue_takes_nothing_from_a_claim_of_that_name(site: &Site) {
    let ((broker, other), queue) = (site.connect_twice().await, "deleted-then-claimed");
    broker.create_queue(queue).await.unwrap();
    let earlier = broker.source(queue).await.unwrap();
    broker.publish(queue, message("a")).await.unwrap();
    assert_eq!(receive_id(&*earlier).await, "a");
    other.delete_queue(queue).await.unwrap();
    let owner = other.claim(queue).await.unwrap();
    other.publish(queue, message("b")).await.unwrap();
    until("the source finds the claim", async || {
        let error = earlier.receive().await.unwrap_err();
        error.kind() == ErrorKind::AlreadyClaimed && error.is_transient()
    })
    .await;
    let kept = receive(&owner).await.message;
    assert_eq!((kept.id(), kept.attempt()), ("b", 1));
    owner.close().await.unwrap();
    other.create_queue(queue).await.unwrap();
    other.publish(queue, message("c")).await.unwrap();
    assert_eq!(receive_id(&*earlier).await, "c");
}

/// Claims a queue while `publisher` tries it without a pause. The first message that is confirmed must arrive.
pub async fn claim_while_publishing(claimant: &Broker, publisher: &Broker, queue: &str) {
    let publish = async {
        while let Err(error) = publisher.publish(queue, message("first")).await {
            assert_eq!(error.kind(), ErrorKind::Unroutable, "{error}");
            tokio::task::yield_now().await;
        }
    };
    let (owner, ()) = tokio::join!(claimant.claim(queue), bounded("a publish is confirmed", publish));
    let owner = owner.unwrap();
    publisher.publish(queue, message("second")).await.unwrap();
    assert_eq!(receive_id(&*owner).await, "first");
    owner.close().await.unwrap();
}

pub async fn a_message_that_is_confirmed_during_a_claim_arrives(site: &Site) {
    let (broker, other) = site.connect_twice().await;
    for _ in 0..10 {
        claim_while_publishing(&broker, &other, "awaited").await;
    }
}

pub async fn each_subscriber_gets_a_broadcast(site: &Site) {
    let ((broker, other), topic) = (site.connect_twice().await, "news");
    broker.broadcast(topic, "without subscribers").await.unwrap();
    let (one, two) = (broker.subscribe(topic).await.unwrap(), broker.subscribe(topic).await.unwrap());
    let three = other.subscribe(topic).await.unwrap();
    broker.broadcast(topic, message("first").with_header("tenant", "acme")).await.unwrap();
    for source in [&one, &two, &three] {
        let delivery = receive(source).await;
        let route = delivery.message.route().unwrap();
        assert_eq!((delivery.message.id(), source.queue_name()), ("first", topic));
        assert_eq!((&*route.exchange, &*route.key), (topic, ""));
        assert_eq!(delivery.message.headers().get("tenant"), Some(&"acme".into()));
        source.ack(delivery.receipt).await.unwrap();
    }
    one.close().await.unwrap();
    let late = other.subscribe(topic).await.unwrap();
    broker.broadcast(topic, message("second")).await.unwrap();
    for source in [&two, &three, &late] {
        assert_eq!(receive_id(&**source).await, "second");
    }
}

pub async fn broadcasts_keep_their_order_and_their_topic(site: &Site) {
    let ((broker, other), topics) = (site.connect_twice().await, ["prices", "prices-eu"]);
    // A queue with the name of a topic has nothing to do with it.
    broker.create_queue(topics[0]).await.unwrap();
    let sources = [other.subscribe(topics[0]).await.unwrap(), other.subscribe(topics[1]).await.unwrap()];
    for number in 0..20 {
        broker.broadcast(topics[number % 2], message(&number.to_string())).await.unwrap();
    }
    for number in 0..20 {
        assert_eq!(receive_id(&*sources[number % 2]).await, number.to_string());
    }
    assert_eq!(broker.stats(topics[0]).await.unwrap().ready, 0);
}

pub async fn a_retry_reaches_only_its_subscriber(site: &Site) {
    let (broker, topic) = (site.connect().await, "alerts");
    let (failing, other) = (broker.subscribe(topic).await.unwrap(), broker.subscribe(topic).await.unwrap());
    broker.broadcast(topic, message("a")).await.unwrap();
    assert_eq!(receive_id(&*other).await, "a");
    let retry = Nack::retry_after(Duration::from_millis(10), "test");
    failing.nack(receive(&failing).await.receipt, retry).await.unwrap();
    let again = receive(&failing).await.message;
    assert_eq!((again.id(), again.attempt(), &*again.route().unwrap().exchange), ("a", 2, topic));
    broker.broadcast(topic, message("b")).await.unwrap();
    assert_eq!(receive_id(&*other).await, "b");
}

pub async fn subscribers_share_the_dead_letter_queue_of_their_topic(site: &Site) {
    let (broker, topic) = (site.connect().await, "rumors");
    let sources = [broker.subscribe(topic).await.unwrap(), broker.subscribe(topic).await.unwrap()];
    broker.broadcast(topic, message("a")).await.unwrap();
    for source in sources {
        source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
        source.close().await.unwrap();
    }
    for letter in dead_letters(&broker, "rumors.dlq", 2).await {
        assert_eq!((letter.id(), &*DeadLetter::of(&letter).unwrap().queue), ("a", topic));
        // This name belongs to format 4.
        assert_eq!(letter.headers().get("windlass-origin-topic"), Some(&topic.into()));
    }
    broker.create_queue(topic).await.unwrap();
    let error = DeadLetters::new(&broker, topic).redrive().await.unwrap_err();
    assert!(error.to_string().contains("cannot be redriven"), "{error}");
    assert_eq!(broker.stats(topic).await.unwrap().ready, 0);
    dead_letters(&broker, "rumors.dlq", 2).await;
}

pub async fn broadcasts_succeed_while_subscribers_come_and_go(site: &Site) {
    let ((broker, other), topic) = (site.connect_twice().await, "busy");
    let steady: Arc<dyn MessageSource> = broker.subscribe(topic).await.unwrap();
    let visits = tokio::spawn(async move {
        for _ in 0..10 {
            other.subscribe(topic).await.unwrap().close().await.unwrap();
        }
    });
    let mut number = 0;
    while number == 0 || !visits.is_finished() {
        number += 1;
        // RabbitMQ cannot confirm a copy whose queue is just being deleted.
        if let Err(error) = broker.broadcast(topic, message(&number.to_string())).await {
            assert!(broker.system() == "rabbitmq" && error.kind() == ErrorKind::Unconfirmed, "{error}");
        }
        assert_eq!(receive_id(&*steady).await, number.to_string());
        tokio::task::yield_now().await;
    }
    visits.await.unwrap();
}

/// Returns the queues of the subscribers of a topic, or `None` if the broker cannot list queues.
pub async fn subscribers(broker: &Broker, topic: &str) -> Option<Vec<String>> {
    let listed = match broker.list_queues().await {
        Err(error) if error.kind() == ErrorKind::Unsupported => return None,
        listed => listed.unwrap(),
    };
    let names = listed.into_iter().map(|queue| queue.name);
    Some(names.filter(|name| name.starts_with(&format!("{topic}.")) && !name.ends_with(".dlq")).collect())
}

pub async fn the_queues_of_a_killed_process_go_away(site: &Site) {
    let (broker, queue, topic) = (site.connect().await, "orphaned", "obituaries");
    let mut child = site.start_owner(queue, topic).await;
    assert_eq!(kind(broker.claim(queue).await), ErrorKind::AlreadyClaimed);
    broker.publish(queue, message("old")).await.unwrap();
    broker.broadcast(topic, message("old")).await.unwrap();
    let before = subscribers(&broker, topic).await;
    assert!(before.as_ref().is_none_or(|queues| queues.len() == 1), "{before:?}");
    child.kill().await;

    until("publishes are refused", async || {
        broker.publish(queue, "{}").await.is_err_and(|error| error.kind() == ErrorKind::Unroutable)
    })
    .await;
    until("the subscriber is gone", async || {
        subscribers(&broker, topic).await.is_none_or(|queues| queues.is_empty())
    })
    .await;
    until("a broadcast succeeds", async || broker.broadcast(topic, "{}").await.is_ok()).await;
    for gone in before.unwrap_or_default().iter().map(String::as_str).chain([queue]) {
        assert_eq!(kind(broker.stats(gone).await), ErrorKind::NotFound, "{gone}");
    }
    assert_eq!(kind(broker.source(queue).await), ErrorKind::NotFound);
    let owner = broker.claim(queue).await.unwrap();
    broker.publish(queue, message("new")).await.unwrap();
    assert_eq!(receive_id(&*owner).await, "new");
}
