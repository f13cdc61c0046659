//! A driver that passes the calls to another one through an injector of faults. The crash test and the simulation use it.
//!
//! It forwards the methods of [`Driver`] one by one. One that is missing here gets the trait's default, and not the
//! wrapped driver's.

use bytes::Bytes;

use crate::engine::{Action, Driver, EditMarker, Fetch, SourceFacts, WaitingRetry};
use crate::error::Result;
use crate::message::Message;
use crate::source::{Destination, Settlement};

/// Makes the calls of a driver, and may change, delay or fail them. The methods stand for those of [`Driver`].
#[allow(missing_docs, clippy::missing_errors_doc)]
pub trait Injector<D: Driver>: Send + Sync + 'static {
    fn fetch(
        &self,
        driver: &D,
        request: Fetch,
    ) -> impl Future<Output = Result<Vec<(Message, D::Token)>>> + Send;

    fn settle(
        &self,
        driver: &D,
        batch: &[(D::Token, Action)],
    ) -> impl Future<Output = Result<Vec<Result<()>>>> + Send;

    fn wait(&self, driver: &D) -> impl Future<Output = ()> + Send {
        driver.wait()
    }

    fn facts(&self, driver: &D) -> SourceFacts {
        driver.facts()
    }

    /// Notes that the program has received a delivery.
    fn note_received(&self, _: &D::Token) {}

    /// Notes that the program has asked for an ack or a nack.
    fn note_settlement(&self, _: &D::Token) {}
}

/// A driver with faults.
#[derive(Debug)]
pub struct Faulty<D, I> {
    driver: D,
    injector: I,
}

impl<D: Driver, I: Injector<D>> Faulty<D, I> {
    /// Wraps a driver.
    pub fn new(driver: D, injector: I) -> Self {
        Self { driver, injector }
    }
}

impl<D: Driver, I: Injector<D>> Driver for Faulty<D, I> {
    type Token = D::Token;

    fn queue_name(&self) -> &str {
        self.driver.queue_name()
    }

    fn facts(&self) -> SourceFacts {
        self.injector.facts(&self.driver)
    }

    async fn fetch(&self, request: Fetch) -> Result<Vec<(Message, D::Token)>> {
        self.injector.fetch(&self.driver, request).await
    }

    async fn settle(&self, batch: &[(D::Token, Action)]) -> Result<Vec<Result<()>>> {
        self.injector.settle(&self.driver, batch).await
    }

    fn note_settlement(&self, token: &D::Token, attempt: u32, settlement: &Settlement) {
        self.injector.note_settlement(token);
        self.driver.note_settlement(token, attempt, settlement);
    }

    async fn wait(&self) {
        self.injector.wait(&self.driver).await;
    }

    fn dead_letter_destination(&self, message: &Message) -> Destination {
        self.driver.dead_letter_destination(message)
    }

    fn is_lost(&self, token: &D::Token) -> bool {
        self.driver.is_lost(token)
    }

    fn set_in_use(&self, token: &D::Token, in_use: bool) -> bool {
        if in_use {
            self.injector.note_received(token);
        }
        self.driver.set_in_use(token, in_use)
    }

    fn note_mark(&self, token: &D::Token, marked: &Message) {
        self.driver.note_mark(token, marked);
    }

    fn note_retry(&self, token: &D::Token, retry: WaitingRetry) {
        self.driver.note_retry(token, retry);
    }

    fn noted_retry(&self, token: &D::Token) -> Option<WaitingRetry> {
        self.driver.noted_retry(token)
    }

    async fn read_retry_marker(&self) -> Result<Vec<Bytes>> {
        self.driver.read_retry_marker().await
    }

    async fn edit_retry_marker(&self, edit: EditMarker<'_>) -> Result<()> {
        self.driver.edit_retry_marker(edit).await
    }

    async fn close(&self) -> Result<()> {
        self.driver.close().await
    }
}
