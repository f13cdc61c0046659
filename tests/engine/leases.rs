//! The length of the lease changes while a source is open.

use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use windlass::clock::ControlledClock;
use windlass::codec::Raw;
use windlass::engine::{Action, Driver, Engine, Fetch, SourceFacts};
use windlass::source::Capabilities;
use windlass::{Context, HandlerError, Message, MessageSource, QueueConsumer, Result};

const SECOND: Duration = Duration::from_secs(1);

struct Server {
    lease: Duration,
    message: Option<Message>,
    renewals: usize,
}

#[derive(Clone)]
struct Edited(Arc<Mutex<Server>>);

impl Driver for Edited {
    type Token = ();

    fn queue_name(&self) -> &str {
        "work"
    }

    fn facts(&self) -> SourceFacts {
        SourceFacts::new("test", Capabilities::new().with_lease(Some(self.0.lock().unwrap().lease)))
    }

    async fn fetch(&self, _: Fetch) -> Result<Vec<(Message, ())>> {
        Ok(Vec::from_iter(self.0.lock().unwrap().message.take().map(|message| (message, ()))))
    }

    async fn settle(&self, batch: &[((), Action)]) -> Result<Vec<Result<()>>> {
        let renewals = batch.iter().filter(|(_, action)| matches!(action, Action::Extend));
        self.0.lock().unwrap().renewals += renewals.count();
        Ok(vec![Ok(()); batch.len()])
    }
}

#[tokio::test]
async fn renewals_follow_the_lease_that_the_driver_reports() {
    let server = Server { lease: SECOND * 300, message: Some(Message::new("")), renewals: 0 };
    let (clock, driver) = (ControlledClock::new(), Edited(Arc::new(Mutex::new(server))));
    let source: Arc<dyn MessageSource> = Arc::new(Engine::new(driver.clone(), Arc::new(clock.clone())));
    let handle = async |_: Bytes, _: Context| pending::<Result<(), HandlerError>>().await;
    let _consumer =
        QueueConsumer::with_codec(Arc::clone(&source), Raw, handle).max_concurrent(2).start().unwrap();
    clock.advance(SECOND).await;
    // A shorter lease is renewed at once. A longer one keeps the renewal that is planned.
    for (lease, expected) in [(6, 15), (60, 2)] {
        driver.0.lock().unwrap().lease = SECOND * lease;
        clock.advance(SECOND * 29).await;
        assert_eq!(source.capabilities().lease, Some(SECOND * lease));
        assert_eq!(std::mem::take(&mut driver.0.lock().unwrap().renewals), expected, "{lease} s");
    }
}
