use std::sync::Arc;

use windlass::*;

async fn ship(_: Arc<str>, _: u32, _: Context) -> Result<(), HandlerError> {
    Ok(())
}

fn start(source: Arc<dyn MessageSource>) -> Result<ConsumerHandle> {
    QueueConsumer::new(source, ship).max_concurrent(16).start()
}

fn main() {}
