use std::sync::Arc;

use windlass::*;

async fn count(_: u32, _: Context) -> Result<u32, HandlerError> {
    Ok(1)
}

async fn ship(_: u32, _: Context) -> Result<(), HandlerError> {
    Ok(())
}

fn start(source: Arc<dyn MessageSource>) -> Result<ConsumerHandle> {
    let router = Router::new().route("order.counted", count).route("order.created", ship);
    QueueConsumer::new(source, router).max_concurrent(16).start()
}

fn main() {}
