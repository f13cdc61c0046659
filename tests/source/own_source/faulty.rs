//! The source of the example with one deliberate fault. It is also its own harness.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::task::yield_now;
use windlass::clock::{Clock, SystemClock};
use windlass::conformance::Harness;
use windlass::source::{Capabilities, Delivery, Nack, Receipt};
use windlass::{Message, MessageSource, Result};

use super::example::JobSource;
use super::example::jobs::{Job, Jobs};

const LATENCY: Duration = Duration::from_secs(2);

tokio::task_local! {
    /// The fault of the harnesses that this task sets up.
    pub(super) static FAULT: Fault;
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Fault {
    IsSlow,
    DeclaresLease,
    DeletesAtReceive,
    KeepsOnlyBody,
    IgnoresAcks,
    HidesErrors,
    KeepsAttempt,
    IgnoresDelays,
    DeletesRequeued,
    DeletesPostponed,
    CountsPostponed,
    DeletesDeadLetters,
    ForgetsCause,
}

#[derive(Clone)]
pub(super) struct FaultySource(pub(super) Jobs, pub(super) Fault);

impl MessageSource for FaultySource {
    fn capabilities(&self) -> Capabilities {
        Capabilities::new().with_lease((self.1 == Fault::DeclaresLease).then_some(Duration::from_secs(30)))
    }

    fn receive(&self) -> BoxFuture<'_, Result<Delivery>> {
        Box::pin(async {
            // As for a request, so that the first poll takes no message.
            yield_now().await;
            let mut delivery = JobSource(self.0.clone()).receive().await?;
            match self.1 {
                Fault::DeletesAtReceive => self.0.delete(delivery.receipt.token()?).await?,
                Fault::KeepsOnlyBody => delivery.message = Message::new(delivery.message.body().clone()),
                _ => {}
            }
            Ok(delivery)
        })
    }

    fn ack(&self, receipt: Receipt) -> BoxFuture<'static, Result<()>> {
        let Self(jobs, fault) = self.clone();
        Box::pin(async move {
            if fault == Fault::IsSlow {
                SystemClock.sleep(LATENCY).await;
            }
            match fault {
                Fault::IgnoresAcks | Fault::DeletesAtReceive => Ok(()),
                Fault::HidesErrors => JobSource(jobs).ack(receipt).await.or(Ok(())),
                _ => JobSource(jobs).ack(receipt).await,
            }
        })
    }

    fn nack(&self, receipt: Receipt, nack: Nack) -> BoxFuture<'static, Result<()>> {
        let Self(jobs, fault) = self.clone();
        Box::pin(async move {
            if fault == Fault::IsSlow {
                SystemClock.sleep(LATENCY).await;
            }
            let job: &Job = receipt.token()?;
            let changed = match (fault, &nack) {
                (Fault::DeletesRequeued, Nack::RequeueNow { .. })
                | (Fault::DeletesPostponed, Nack::RequeueAfter { .. })
                | (Fault::DeletesDeadLetters, Nack::DeadLetter { .. }) => return jobs.delete(job).await,
                (Fault::ForgetsCause, Nack::DeadLetter { .. }) => {
                    return jobs.bury(job, job.message.clone()).await;
                }
                (Fault::KeepsAttempt, Nack::Retry { .. }) => Nack::requeue_after(nack.delay(), "test"),
                (Fault::CountsPostponed, Nack::RequeueAfter { .. }) => {
                    Nack::retry_after(nack.delay(), "test")
                }
                (Fault::IgnoresDelays, Nack::Retry { .. }) => Nack::retry("test"),
                (Fault::IgnoresDelays, Nack::RequeueAfter { .. }) => Nack::requeue_now("test"),
                _ => nack,
            };
            JobSource(jobs).nack(receipt, changed).await
        })
    }
}

impl Harness for FaultySource {
    async fn set_up(_: &'static str) -> Result<Self> {
        Ok(Self(Jobs::default(), FAULT.get()))
    }

    fn capabilities(&self) -> Capabilities {
        MessageSource::capabilities(self)
    }

    async fn source(&self) -> Result<Arc<dyn MessageSource>> {
        Ok(Arc::new(self.clone()))
    }

    async fn publish(&self, message: Message) -> Result<()> {
        self.0.publish(message).await
    }

    async fn dead_letters(&self) -> Result<Vec<Message>> {
        self.0.dead_letters().await
    }

    async fn cut_connections(&self) -> Result<()> {
        self.0.cut_connections().await
    }
}
