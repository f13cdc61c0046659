use std::sync::Arc;

use windlass::*;

async fn ship(_: u32, _: Context) -> Result<(), Box<dyn std::error::Error>> {
    Ok(())
}

fn start(source: Arc<dyn MessageSource>) -> Result<ConsumerHandle> {
    QueueConsumer::new(source, ship).max_concurrent(16).start()
}

fn main() {}
