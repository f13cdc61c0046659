use std::sync::Arc;

use windlass::*;

async fn ship(_: Vec<u32>, _: Context) -> Result<(), HandlerError> {
    Ok(())
}

fn start(source: Arc<dyn MessageSource>) -> Result<ConsumerHandle> {
    BatchConsumer::new(source, ship).max_batch_size(16).start()
}

fn main() {}
