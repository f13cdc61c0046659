//! Retries and delayed messages arrive on time, whichever version has created their queue and their wait queues.

use std::time::{Duration, Instant};

use windlass::clock::{Clock, SystemClock};

use crate::Version::{self, New, Released};
use crate::peer::{Outcome, Request, describe, sample};
use crate::support::rabbit::Node;
use crate::{Process, exchange_a_dead_letter, expect_empty};

/// The release has one wait queue for the first delay, and passes two for the second.
const DELAYS: [Duration; 2] = [Duration::from_secs(3), Duration::from_secs(6)];

/// A dead letter that RabbitMQ could not route arrives 180 s late.
const LATEST: Duration = Duration::from_secs(90);

const KEY: &str = "order.paid";

#[track_caller]
fn assert_on_time(start: Instant, delay: Duration) {
    let waited = SystemClock.now() - start;
    assert!((delay..LATEST).contains(&waited), "a delay of {delay:?} has taken {waited:?}");
}

/// Leaves a retry and a delayed message in the wait queues. Returns a time before both.
async fn leave_two(process: &Process, delay: Duration) -> Instant {
    process.ask(Request::Publish).await;
    let start = SystemClock.now();
    process.receive(1, Outcome::RetryAfter(delay)).await;
    process.ask(Request::PublishAfter(delay)).await;
    start
}

/// Receives the samples with these attempts, in any order.
async fn expect(process: &Process, attempts: &[u32], start: Instant, delay: Duration) {
    let mut expected =
        Vec::from_iter(attempts.iter().map(|attempt| describe(&sample().with_attempt(*attempt))));
    while !expected.is_empty() {
        let message = process.ask(Request::Receive(Outcome::Ack)).await;
        assert_on_time(start, delay);
        let index = expected.iter().position(|expected| *expected == message);
        expected.remove(index.unwrap_or_else(|| panic!("{message} is not among {expected:?}")));
    }
}

async fn deploy_while_messages_wait(scheme: &str) {
    let url = Node::shared().await.uri();
    for delay in DELAYS {
        let released = Process::start(Released, &url).await;
        released.ask(Request::CreateQueue).await;
        let start = leave_two(&released, delay).await;
        drop(released);
        let new = Process::start(New, &url.replacen("amqp", scheme, 1)).await;
        new.ask(Request::CreateQueue).await;
        expect(&new, &[1, 2], start, delay).await;
    }
    expect_empty(&url).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_the_release_has_left_waiting_reaches_a_new_consumer() {
    deploy_while_messages_wait("amqp").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_the_release_has_left_waiting_reaches_a_new_consumer_over_amqp10() {
    deploy_while_messages_wait("amqp10").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_the_release_has_left_waiting_reaches_the_next_owner_of_a_claimed_queue() {
    // The queue must have its next owner before they are due. The second delay passes two wait queues.
    let url = Node::shared().await.uri();
    for delay in [10, 12].map(Duration::from_secs) {
        let (released, new) = (Process::start(Released, &url).await, Process::start(New, &url).await);
        released.ask(Request::Claim).await;
        let start = leave_two(&released, delay).await;
        released.ask(Request::Unclaim).await;
        new.ask(Request::Claim).await;
        expect(&new, &[1, 2], start, delay).await;
        new.ask(Request::Unclaim).await;
    }
}

async fn delay_for_a_claimed_queue([owner, publisher]: [Version; 2]) {
    let url = Node::shared().await.uri();
    let (owner, publisher) = (Process::start(owner, &url).await, Process::start(publisher, &url).await);
    owner.ask(Request::Claim).await;
    for delay in DELAYS {
        let start = SystemClock.now();
        publisher.ask(Request::PublishAfter(delay)).await;
        expect(&owner, &[1], start, delay).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_release_delays_a_message_for_a_queue_that_the_new_version_has_claimed() {
    delay_for_a_claimed_queue([New, Released]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_new_version_delays_a_message_for_a_queue_that_the_release_has_claimed() {
    delay_for_a_claimed_queue([Released, New]).await;
}

/// How a service makes its queue at each start.
#[derive(Clone, Copy)]
enum Setup {
    CreateQueue,
    Topology,
}

impl Setup {
    async fn start(self, version: Version, url: &str) -> Process {
        let process = Process::start(version, url).await;
        let request = match self {
            Self::CreateQueue => Request::CreateQueue,
            Self::Topology => Request::Declare,
        };
        process.ask(request).await;
        process
    }

    /// Publishes the sample, and returns its routing key if it passes an exchange.
    async fn publish(self, process: &Process) -> Option<&'static str> {
        let (request, key) = match self {
            Self::CreateQueue => (Request::Publish, None),
            Self::Topology => (Request::PublishRouted(KEY.into()), Some(KEY)),
        };
        process.ask(request).await;
        key
    }
}

/// The first version creates all objects. The second one starts on them, and the first one then starts again.
async fn start_and_retry_on_the_objects_of([first, second]: [Version; 2], [setup, of_guest]: [Setup; 2]) {
    let url = Node::shared().await.uri();
    let creator = setup.start(first, &url).await;
    for delay in DELAYS {
        let start = leave_two(&creator, delay).await;
        expect(&creator, &[1, 2], start, delay).await;
    }
    let guest = of_guest.start(second, &url).await;
    for delay in DELAYS {
        let key = of_guest.publish(&guest).await;
        let start = SystemClock.now();
        guest.receive(1, Outcome::RetryAfter(delay)).await;
        creator.receive(2, Outcome::RetryAfter(delay)).await;
        assert_on_time(start, delay);
        guest.receive(3, Outcome::Ack).await;
        assert_on_time(start, 2 * delay);
        for process in [&creator, &guest] {
            assert_eq!(process.ask(Request::RoutingKey).await.as_str(), key);
        }
    }
    let restarted = setup.start(first, &url).await;
    let start = leave_two(&restarted, DELAYS[1]).await;
    expect(&guest, &[1, 2], start, DELAYS[1]).await;
    exchange_a_dead_letter(&guest, &restarted).await;
    exchange_a_dead_letter(&restarted, &guest).await;
    expect_empty(&url).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_release_starts_and_retries_on_a_queue_that_the_new_version_has_created() {
    start_and_retry_on_the_objects_of([New, Released], [Setup::CreateQueue; 2]).await;
}

/// Its own `declare` would refuse the further arguments, as the upgrade page says.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_release_starts_and_retries_on_a_topology_that_the_new_version_has_declared() {
    start_and_retry_on_the_objects_of([New, Released], [Setup::Topology, Setup::CreateQueue]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_new_version_starts_and_retries_on_a_queue_that_the_release_has_created() {
    start_and_retry_on_the_objects_of([Released, New], [Setup::CreateQueue; 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_new_version_starts_and_retries_on_a_topology_that_the_release_has_declared() {
    start_and_retry_on_the_objects_of([Released, New], [Setup::Topology; 2]).await;
}
