use std::sync::Arc;

use windlass::*;

async fn ship(_: Arc<str>, _: u32, _: Context) -> Result<(), HandlerError> {
    Ok(())
}

fn start(source: Arc<dyn MessageSource>) -> Result<ConsumerHandle> {
    let router = Router::new().route("order.created", ship);
    QueueConsumer::new(source, router).max_concurrent(16).start()
}

fn main() {}
