use std::sync::Arc;

use windlass::*;

async fn ship(_: u32, _: Context, _: Arc<str>) -> Result<(), HandlerError> {
    Ok(())
}

fn start(source: Arc<dyn MessageSource>) -> Result<ConsumerHandle> {
    QueueConsumer::new(source, handler::WithState::new(Arc::<str>::from("pool"), ship)).max_concurrent(16).start()
}

fn main() {}
