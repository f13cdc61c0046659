//! A driver that passes the calls to another one through an injector of faults.

use std::time::Duration;

use crate::engine::{Action, Driver};
use crate::error::Result;
use crate::message::Message;
use crate::source::{Capabilities, Destination, KeyFacts, Settlement};

/// Makes the calls of a driver, and may change, delay or fail them. The methods stand for those of [`Driver`].
#[allow(missing_docs, clippy::missing_errors_doc)]
pub trait Injector<D: Driver>: Send + Sync + 'static {
    fn fetch(
        &self,
        driver: &D,
        max: usize,
        bytes: usize,
    ) -> impl Future<Output = Result<Vec<(Message, D::Token)>>> + Send;

    fn settle(
        &self,
        driver: &D,
        batch: &[(D::Token, Action)],
    ) -> impl Future<Output = Result<Vec<Result<()>>>> + Send;

    fn wait(&self, driver: &D) -> impl Future<Output = ()> + Send {
        driver.wait()
    }

    fn largest_fetch(&self, driver: &D) -> usize {
        driver.largest_fetch()
    }

    fn concurrent_fetches(&self, driver: &D, needs_order: bool) -> usize {
        driver.concurrent_fetches(needs_order)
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

    fn system(&self) -> &'static str {
        self.driver.system()
    }

    fn capabilities(&self) -> Capabilities {
        self.driver.capabilities()
    }

    async fn fetch(&self, max: usize) -> Result<Vec<(Message, D::Token)>> {
        self.fetch_within(max, usize::MAX).await
    }

    async fn fetch_within(&self, max: usize, bytes: usize) -> Result<Vec<(Message, D::Token)>> {
        self.injector.fetch(&self.driver, max, bytes).await
    }

    fn largest_fetch(&self) -> usize {
        self.injector.largest_fetch(&self.driver)
    }

    fn concurrent_fetches(&self, needs_order: bool) -> usize {
        self.injector.concurrent_fetches(&self.driver, needs_order)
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

    fn poll_interval(&self) -> Duration {
        self.driver.poll_interval()
    }

    fn key_facts(&self) -> KeyFacts {
        self.driver.key_facts()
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

    async fn close(&self) -> Result<()> {
        self.driver.close().await
    }
}
