//! Tests that a copy is the message that was sent, with the plain client of a broker on both ends.
//!
//! Each case sends the same messages to two queues. The plain consumer reads the first one directly, and the second one
//! after windlass has copied its messages. [`copy_tests`] runs all cases.

use std::collections::BTreeMap;
use std::time::Duration;

use windlass::Broker;
use windlass::broker::Copying;
use windlass::dead_letters::DeadLetters;
use windlass::inbox::Inbox;
use windlass::json_lines::{self, Import};
use windlass::source::{Nack, Prefetch, SourceOptions};
use windlass::transfer::Transfer;

use super::wait::{bounded, receive, until, until_some};

/// Creates a test for each of these [`cases`](super::cases::cases). The expression is a future that returns a [`Peer`].
#[macro_export]
macro_rules! copy_tests {
    ($peer:expr; $($exceptions:tt)*) => {
        $crate::support::cases::cases! {
            copy_cases,
            tokio::test(flavor = "multi_thread"),
            [
                a_retry_is_the_message_that_was_sent: $peer,
                a_dead_letter_is_the_message_that_was_sent: $peer,
                a_message_that_is_redriven_twice_is_the_one_that_was_sent: $peer,
                a_published_export_has_the_messages_that_were_sent: $peer,
                a_message_that_is_moved_and_moved_back_is_the_one_that_was_sent: $peer,
                an_inbox_recognizes_each_copy: $peer,
            ]
            $($exceptions)*
        }
    };
}
pub use copy_tests;

/// The way that a message has taken when the plain consumer reads it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    Direct,
    Retry,
    DeadLetter,
    Redrive,
    Export,
    Move,
}

/// A message, as the plain consumer sees it.
#[derive(Debug, Clone, Default)]
pub struct Seen {
    /// The body, each property and each header. The part `body` differs between the messages of a queue.
    pub parts: BTreeMap<String, String>,
    /// Messages with the same value have a promised order, such as those with one key.
    pub order: Option<String>,
}

impl Seen {
    pub fn new(body: impl std::fmt::Debug) -> Self {
        Self::default().with("body", body)
    }

    /// Adds a part. The values of a repeated name keep their order.
    pub fn with(mut self, name: impl Into<String>, value: impl std::fmt::Debug) -> Self {
        *self.parts.entry(name.into()).or_default() += &format!("{value:?};");
        self
    }

    /// Adds a part if the message has it.
    pub fn with_some(self, name: &str, value: Option<impl std::fmt::Debug>) -> Self {
        value.into_iter().fold(self, |seen, value| seen.with(name, value))
    }

    pub fn ordered_by(self, order: impl Into<String>) -> Self {
        Self { order: Some(order.into()), ..self }
    }
}

/// Another program, which uses the plain client of a broker.
pub trait Peer {
    fn broker(&self) -> &Broker;

    /// Sends the same messages with each call, with all that the broker lets a producer set. Returns their number.
    async fn send(&self, queue: &str) -> usize;

    /// Waits for `count` messages of a queue, and returns them in their order. For [`Way::DeadLetter`], reads the dead
    /// letters of that queue.
    async fn take(&self, queue: &str, way: Way, count: usize) -> Vec<Seen>;

    /// Creates a queue, and returns its full name.
    async fn create(&self, name: &str) -> String {
        self.broker().create_queue(name).await.unwrap();
        name.to_owned()
    }

    fn options(&self) -> SourceOptions {
        SourceOptions::default()
    }

    /// Returns the parts that the broker lets no copy keep, each with words from the caveat that says so.
    fn impossible(&self, _: Way) -> Vec<(&'static str, &'static str)> {
        Vec::new()
    }

    /// Returns true for a part that a copy may gain.
    fn may_add(&self, part: &str) -> bool {
        part.contains("windlass")
    }
}

/// A queue with the messages of the producer.
struct Trial<'a, P> {
    peer: &'a P,
    queue: String,
    sent: Vec<Seen>,
}

impl<'a, P: Peer> Trial<'a, P> {
    async fn new(peer: &'a P, name: &str) -> Self {
        let direct = peer.create(&format!("{name}-direct")).await;
        let count = peer.send(&direct).await;
        let sent = bounded("the plain consumer reads", peer.take(&direct, Way::Direct, count)).await;
        assert!(!sent.is_empty(), "the plain consumer has read none of {count} messages");
        let queue = peer.create(name).await;
        peer.send(&queue).await;
        Self { peer, queue, sent }
    }

    fn count(&self) -> u64 {
        self.sent.len() as u64
    }

    fn letters(&self) -> DeadLetters {
        DeadLetters::new(self.peer.broker(), &self.queue).options(self.peer.options())
    }

    /// Settles each message once, in the order of their arrival. Returns their sorted keys for an inbox.
    async fn settle_all(&self, nack: Nack) -> Vec<Option<String>> {
        let source = self.peer.broker().source_with(&self.queue, &self.peer.options()).await.unwrap();
        source.set_prefetch(Prefetch::default().with_ordered(true));
        let mut keys = Vec::new();
        while keys.len() < self.sent.len() {
            let delivery = receive(&source).await;
            // On a busy machine, a retry can arrive before the last first attempt.
            if delivery.message.attempt() == 1 || !matches!(nack, Nack::Retry { .. }) {
                source.nack(delivery.receipt, nack.clone()).await.unwrap();
                keys.push(Inbox::new("copies").message_key(&self.queue, &delivery.message).ok());
            }
        }
        source.close().await.unwrap();
        keys.sort();
        keys
    }

    async fn dead_letter_all(&self) -> Vec<Option<String>> {
        let keys = self.settle_all(Nack::dead_letter("test")).await;
        until("all are dead letters", async || self.letters().count().await.unwrap() == self.count()).await;
        keys
    }

    /// Exports the dead letters, and publishes that file to the queue.
    async fn export_and_import(&self) {
        let letters = until_some("all dead letters are listed", async || {
            Some(self.letters().list().await.unwrap()).filter(|letters| letters.len() == self.sent.len())
        });
        let file = Vec::from_iter(letters.await.iter().map(json_lines::write)).join("\n");
        // The queue of the originals may remember their deduplication ids.
        let imported = Import::new(self.peer.broker(), &self.queue).run(file.as_bytes()).await.unwrap();
        assert_eq!(imported.published, self.count(), "{file}");
    }

    async fn move_and_move_back(&self, other: &str) {
        let (peer, broker, other) = (self.peer, self.peer.broker(), self.peer.create(other).await);
        for (from, to) in [(&self.queue, &other), (&other, &self.queue)] {
            let is_full =
                async || broker.stats_with(from, &peer.options()).await.unwrap().ready == self.count();
            until("all messages are counted", is_full).await;
            let transfer = Transfer::new(broker, from, broker, to).options(peer.options());
            assert_eq!(transfer.run().await.unwrap().moved, self.count());
        }
    }

    /// Compares the messages in `queue` with those that were sent.
    async fn check(&self, queue: &str, way: Way) {
        let copies = bounded("all copies arrive", self.peer.take(queue, way, self.sent.len())).await;
        let impossible = self.peer.impossible(way);
        let is_possible = |part: &String| !impossible.iter().any(|(name, _)| name == part);
        let (mut faults, mut last_of_order) = (Vec::new(), BTreeMap::new());
        for sent in &self.sent {
            let body = &sent.parts["body"];
            let Some(place) = copies.iter().position(|copy| copy.parts["body"] == *body) else {
                panic!("no copy has the body {body}: {copies:#?}");
            };
            let copy = &copies[place].parts;
            for (part, value) in sent.parts.iter().filter(|(part, _)| is_possible(part)) {
                if copy.get(part) != Some(value) {
                    faults.push(format!("{body} {part} was {value} and is {:?}", copy.get(part)));
                }
            }
            for (part, value) in copy.iter().filter(|(part, _)| is_possible(part)) {
                if !sent.parts.contains_key(part) && !self.peer.may_add(part) {
                    faults.push(format!("{body} has gained {part} with {value}"));
                }
            }
            let order = sent.order.as_ref().filter(|_| way != Way::Retry);
            if order.and_then(|order| last_of_order.insert(order, place)).is_some_and(|last| last > place) {
                faults.push(format!("{body} has overtaken an earlier message"));
            }
        }
        assert!(faults.is_empty(), "{way:?}:\n{}", faults.join("\n"));
    }

    /// Checks that the commands name each part that they cannot keep.
    fn check_caveats(&self, way: Way, commands: &[Copying]) {
        let caveats = commands.iter().flat_map(|command| self.peer.broker().caveats(*command, &self.queue));
        let caveats = Vec::from_iter(caveats).join("\n");
        for (part, words) in self.peer.impossible(way) {
            assert!(caveats.contains(words), "no caveat about {part}: {caveats}");
        }
    }
}

pub async fn a_retry_is_the_message_that_was_sent(peer: &impl Peer) {
    let trial = Trial::new(peer, "copy-retry").await;
    trial.settle_all(Nack::retry_after(Duration::from_secs(2), "test")).await;
    trial.check(&trial.queue, Way::Retry).await;
}

pub async fn a_dead_letter_is_the_message_that_was_sent(peer: &impl Peer) {
    let trial = Trial::new(peer, "copy-dead").await;
    trial.dead_letter_all().await;
    trial.check(&trial.queue, Way::DeadLetter).await;
}

pub async fn a_message_that_is_redriven_twice_is_the_one_that_was_sent(peer: &impl Peer) {
    let trial = Trial::new(peer, "copy-redrive").await;
    trial.check_caveats(Way::Redrive, &[Copying::Redrive]);
    for _ in 0..2 {
        trial.dead_letter_all().await;
        assert_eq!(trial.letters().redrive().await.unwrap().done, trial.count());
    }
    trial.check(&trial.queue, Way::Redrive).await;
}

pub async fn a_published_export_has_the_messages_that_were_sent(peer: &impl Peer) {
    let trial = Trial::new(peer, "copy-export").await;
    trial.check_caveats(Way::Export, &[Copying::Export, Copying::Import]);
    trial.dead_letter_all().await;
    trial.export_and_import().await;
    trial.check(&trial.queue, Way::Export).await;
}

pub async fn a_message_that_is_moved_and_moved_back_is_the_one_that_was_sent(peer: &impl Peer) {
    let trial = Trial::new(peer, "copy-move").await;
    trial.check_caveats(Way::Move, &[Copying::Move]);
    trial.move_and_move_back("copy-moved").await;
    trial.check(&trial.queue, Way::Move).await;
}

/// A message without a usable id must not get one through a copy, and any other one must keep its key.
pub async fn an_inbox_recognizes_each_copy(peer: &impl Peer) {
    let trial = Trial::new(peer, "copy-inbox").await;
    let keys = trial.settle_all(Nack::retry_after(Duration::from_secs(2), "test")).await;
    assert!(keys.iter().any(Option::is_some), "no message has a key");
    assert_eq!(trial.dead_letter_all().await, keys, "after a retry");
    assert_eq!(trial.letters().redrive().await.unwrap().done, trial.count());
    assert_eq!(trial.dead_letter_all().await, keys, "after a redrive");
    trial.export_and_import().await;
    trial.move_and_move_back("copy-inbox-moved").await;
    assert_eq!(trial.settle_all(Nack::dead_letter("test")).await, keys, "after an export and a move");
}
