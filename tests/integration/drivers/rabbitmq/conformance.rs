//! The conformance suite, on quorum and on classic queues.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use lapin::types::FieldTable;
use windlass::conformance::Harness;
use windlass::source::Capabilities;
use windlass::{Message, MessageSource, Result};

use crate::network::Proxied;
use crate::support::Direction;
use crate::support::rabbit::{Node, QueueType, Raw};

/// A queue whose sources connect through a proxy that can cut them off.
struct OnRabbitMq<const QUORUM: bool> {
    queue: String,
    proxied: Proxied,
}

impl<const QUORUM: bool> Harness for OnRabbitMq<QUORUM> {
    async fn set_up(case: &'static str) -> Result<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let queue = format!("{case}-{}", NEXT.fetch_add(1, Ordering::Relaxed));
        if !QUORUM {
            let raw = Raw::connect(&Node::shared().await.uri()).await;
            raw.declare(&queue, QueueType::Classic, FieldTable::default()).await;
            raw.close().await;
        }
        Ok(Self { proxied: Proxied::new(&queue, "").await, queue })
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::new()
    }

    fn counts_unsettled(&self) -> bool {
        QUORUM
    }

    async fn source(&self) -> Result<Arc<dyn MessageSource>> {
        self.proxied.broker.source(&self.queue).await
    }

    async fn publish(&self, message: Message) -> Result<()> {
        self.proxied.direct.publish(&self.queue, message).await
    }

    async fn dead_letters(&self) -> Result<Vec<Message>> {
        self.proxied.direct.browse(&format!("{}.dlq", self.queue), 1_000).await
    }

    async fn cut_connections(&self) -> Result<()> {
        let mut lost = self.proxied.lost.clone();
        lost.mark_unchanged();
        // Earlier frames still reach the broker, because a client cannot know which acks a cut undoes.
        self.proxied.proxy.half_close(Direction::ToClient);
        lost.changed().await.expect("the sender exists");
        Ok(())
    }

    async fn tear_down(self) -> Result<()> {
        self.proxied.broker.close().await?;
        self.proxied.direct.close().await
    }
}

mod quorum {
    windlass::conformance_tests!(super::OnRabbitMq<true>, flavor = "multi_thread", worker_threads = 2);
}

mod classic {
    windlass::conformance_tests!(super::OnRabbitMq<false>, flavor = "multi_thread", worker_threads = 2);
}
