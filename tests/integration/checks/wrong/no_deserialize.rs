use std::sync::Arc;

use windlass::*;

struct Order;

async fn ship(_: Order, _: Context) -> Result<(), HandlerError> {
    Ok(())
}

fn start(source: Arc<dyn MessageSource>) -> Result<ConsumerHandle> {
    QueueConsumer::new(source, ship).max_concurrent(16).start()
}

fn main() {}
