//! The node that tests share, with a virtual host for each test.
//!
//! The virtual host is deleted when its test ends, because hundreds of idle quorum queues keep a core busy.

use std::sync::Arc;

use tokio::sync::OnceCell;
use uuid::Uuid;

use super::{Node, Options};

impl Node {
    /// The variable in which the runner passes the [`locator`](Self::locator) of its node. Without it, each process
    /// starts one.
    pub const SHARED_VARIABLE: &str = "SHARED_RABBITMQ";

    /// Returns the shared node. No test may stop it or change its settings.
    ///
    /// The virtual host belongs to the thread of the test, so do not call this in a spawned task.
    pub async fn shared() -> &'static Self {
        thread_local!(static OF_TEST: Arc<OnceCell<VirtualHost>> = Arc::default());
        OF_TEST.with(Arc::clone).get_or_init(VirtualHost::create).await.0
    }
}

async fn locator() -> String {
    static OWN: OnceCell<Result<Node, String>> = OnceCell::const_new();
    if let Ok(locator) = std::env::var(Node::SHARED_VARIABLE) {
        return locator;
    }
    match OWN.get_or_init(|| Node::try_start(Options::new())).await {
        Ok(node) => node.locator(),
        Err(reason) => panic!("{reason}"),
    }
}

struct VirtualHost(&'static Node);

impl VirtualHost {
    async fn create() -> Self {
        let node = Node::attach(&locator().await, format!("test{}", Uuid::new_v4().simple()));
        node.management().put_vhost(node.vhost()).await;
        Self(Box::leak(Box::new(node)))
    }
}

impl Drop for VirtualHost {
    fn drop(&mut self) {
        let node = self.0;
        // This thread is ending, so it can no longer enter a runtime.
        let deletion = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(node.management().delete_vhost(node.vhost()));
        });
        deletion.join().expect("the shared node deletes the virtual host");
    }
}
