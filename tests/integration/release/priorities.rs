//! Both versions sort one queue by priority, whichever of them has published, retried or redriven a message.

use std::time::Duration;

use crate::peer::{Outcome, Request, describe, sample};
use crate::support::Server;
use crate::support::sqlite::File;
use crate::{Process, Version, expect_empty};

async fn expect(process: &Process, outcome: Outcome, priority: u8, attempt: u32) {
    let expected = sample().with_id(priority.to_string()).with_attempt(attempt);
    assert_eq!(process.ask(Request::Receive(outcome)).await, describe(&expected));
}

async fn share_priorities(url: &str) {
    let released = Process::start(Version::Released, url).await;
    released.ask(Request::CreateQueue).await;
    let new = Process::start(Version::New, url).await;
    for (one, other) in [(&released, &new), (&new, &released)] {
        for (publisher, priority) in [(one, 0), (other, 1), (one, 5), (other, 9)] {
            publisher.ask(Request::PublishWithPriority(priority)).await;
        }
        expect(one, Outcome::DeadLetter, 9, 1).await;
        expect(one, Outcome::RetryAfter(Duration::ZERO), 5, 1).await;
        assert_eq!(one.ask(Request::Redrive).await, 1);
        for (priority, attempt) in [(9, 1), (5, 2), (1, 1), (0, 1)] {
            expect(other, Outcome::Ack, priority, attempt).await;
        }
    }
    expect_empty(url).await;
}

#[tokio::test]
async fn both_sort_a_queue_on_postgres() {
    let server = Server::start("POSTGRES_SERVER", &["-c", "fsync=off"]).await;
    share_priorities(&format!("postgres://postgres@127.0.0.1:{}/postgres", server.port())).await;
}

#[tokio::test]
async fn both_sort_a_queue_on_sqlite() {
    share_priorities(&File::new().url()).await;
}
