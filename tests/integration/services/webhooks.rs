//! Tests three replicas of `examples/webhooks.rs` on a controlled clock.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::Request;
use tower::ServiceExt;
use windlass::ConsumerHandle;
use windlass::clock::{Clock, ControlledClock};
use windlass::memory::{MemoryBroker, MemoryQueue};

#[path = "../../../examples/webhooks.rs"]
#[allow(dead_code)]
mod example;

use example::{Client, Response, WEBHOOKS, Webhook};

use crate::support::sized;

const SECOND: Duration = Duration::from_secs(1);

/// Receivers whose URL is the name of their tenant. The body says how they answer.
struct Receivers {
    clock: ControlledClock,
    start: Instant,
    /// The times at which the requests for each tenant began.
    requests: Mutex<HashMap<String, Vec<Duration>>>,
}

impl Client for Receivers {
    async fn post(&self, Webhook { url, body }: &Webhook) -> io::Result<Response> {
        let now = self.clock.now() - self.start;
        self.requests.lock().unwrap().entry(url.clone()).or_default().push(now);
        match body.as_str() {
            "slow" => self.clock.sleep(SECOND).await,
            "hanging" => std::future::pending().await,
            "busy" if now < SECOND * 300 => return Ok((429, Some(SECOND * 30))),
            "gone" => return Ok((410, None)),
            "reset" => return Err(io::ErrorKind::ConnectionReset.into()),
            _ => {}
        }
        Ok((200, None))
    }
}

struct Service {
    receivers: Arc<Receivers>,
    queue: MemoryQueue,
    consumer: ConsumerHandle,
    routes: axum::Router,
}

impl Service {
    /// Publishes a number of webhooks for each tenant, and lets `time` pass.
    async fn run(traffic: impl IntoIterator<Item = (String, &'static str, usize)>, time: Duration) -> Self {
        let clock = ControlledClock::new();
        let memory = MemoryBroker::with_clock(clock.clone());
        let queue = memory.queue(WEBHOOKS.name());
        queue.set_lease(SECOND * 30);
        for (tenant, body, count) in traffic {
            let webhook = Webhook { url: tenant.clone(), body: body.into() };
            (0..count).for_each(|_| queue.publish(WEBHOOKS.message(&webhook).unwrap().with_key(&tenant)));
        }
        let receivers =
            Arc::new(Receivers { start: clock.now(), clock: clock.clone(), requests: Mutex::default() });
        let (consumer, routes) = example::serve(&memory.broker(), Arc::clone(&receivers)).await.unwrap();
        let _second = example::serve(&memory.broker(), Arc::clone(&receivers)).await.unwrap();
        let _third = example::serve(&memory.broker(), Arc::clone(&receivers)).await.unwrap();
        clock.advance(time).await;
        Self { receivers, queue, consumer, routes }
    }

    fn requests(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<Duration> {
        let requests = self.receivers.requests.lock().unwrap();
        let mut times: Vec<_> = requests
            .iter()
            .filter(|(tenant, _)| is_wanted(tenant))
            .flat_map(|(_, times)| times.clone())
            .collect();
        times.sort();
        times
    }
}

fn tenants(
    count: usize,
    body: &'static str,
    each: usize,
) -> impl Iterator<Item = (String, &'static str, usize)> {
    (0..count).map(move |number| (format!("tenant-{number}"), body, each))
}

#[tokio::test]
async fn a_large_tenant_does_not_hold_up_the_others() {
    let end = |service: &Service| *service.requests(|tenant| tenant != "large").last().unwrap() + SECOND;
    let alone = Service::run(tenants(20, "slow", 10), SECOND * 60).await;
    let traffic = [("large".to_owned(), "slow", 300)].into_iter().chain(tenants(20, "slow", 10));
    let mixed = Service::run(traffic, SECOND * 110).await;
    println!("alone {:?}, behind the large tenant {:?}", end(&alone), end(&mixed));
    assert!(end(&mixed) <= end(&alone).mul_f64(1.5));
    assert_eq!((mixed.queue.acked(), mixed.requests(|_| true).len()), (500, 500));
    assert!(mixed.requests(|tenant| tenant == "large").windows(4).all(|four| four[3] - four[0] >= SECOND));
}

#[tokio::test]
async fn no_second_has_more_than_100_requests() {
    let service = Service::run(tenants(200, "quick", 10), SECOND * 10 - Duration::from_nanos(1)).await;
    let requests = service.requests(|_| true);
    assert_eq!(requests.len(), 962, "one each 10.4 ms");
    assert!(requests.windows(101).all(|run| run[100] - run[0] >= SECOND));
}

#[tokio::test]
async fn busy_receivers_cost_no_attempts_and_broken_ones_are_retried_unless_they_are_gone() {
    let busy = sized(6, 30);
    let broken = ["gone", "reset", "hanging"].map(|body| (body.to_owned(), body, 1));
    let service = Service::run(tenants(busy, "busy", 10).chain(broken), SECOND * 340).await;
    assert_eq!((service.queue.acked(), service.queue.dead_letters().len()), (10 * busy as u64, 1));
    assert_eq!(
        ["gone", "reset", "hanging"].map(|name| service.requests(|tenant| tenant == name).len()),
        [1, 5, 5]
    );
}

#[tokio::test]
async fn the_health_route_follows_the_source() {
    let service = Service::run([], SECOND).await;
    let health = async || {
        let request = Request::get("/health").body(Body::empty()).unwrap();
        service.routes.clone().oneshot(request).await.unwrap().status()
    };
    assert_eq!(health().await, 200);
    service.consumer.stop().await;
    assert_eq!(health().await, 503);
}

#[tokio::test]
async fn no_replica_calls_a_tenant_during_its_retry_after_while_the_others_go_on() {
    let traffic = [("busy".to_owned(), "busy", 200)].into_iter().chain(tenants(20, "quick", 10));
    let service = Service::run(traffic, SECOND * 45).await;
    let seconds = service.requests(|tenant| tenant == "busy").into_iter().map(|time| time.as_secs());
    let seconds = Vec::from_iter(seconds);
    assert!(seconds.len() <= 6 && seconds.iter().all(|second| [0, 30].contains(second)), "{seconds:?}");
    assert_eq!((seconds.last(), service.queue.acked()), (Some(&30), 200));
    // The postponed messages have taken nothing from the rate.
    assert!(service.requests(|tenant| tenant != "busy")[199] < Duration::from_millis(2_200));
}
