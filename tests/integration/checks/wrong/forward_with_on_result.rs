use std::sync::Arc;

use windlass::consumer::default_on_result;
use windlass::handler::Forward;
use windlass::*;

async fn pack(item: String, _: Context) -> Result<Forward, HandlerError> {
    Ok(Forward::new().publish("parcels", item))
}

fn start(source: Arc<dyn MessageSource>) -> Result<ConsumerHandle> {
    QueueConsumer::new(source, pack).on_result(|result, _| default_on_result(result)).start()
}

fn main() {}
