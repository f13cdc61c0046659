use std::sync::Arc;

use windlass::consumer::default_on_result;
use windlass::source::Nack;
use windlass::*;

async fn charge(_: u32) -> std::io::Result<()> {
    Ok(())
}

fn start(source: Arc<dyn MessageSource>) -> Result<ConsumerHandle> {
    let handler = async |order: u32, _: Context| std::io::Result::Ok(charge(order).await);
    QueueConsumer::new(source, handler)
        .on_result(|result, _| match result {
            Err(HandlerError::Timeout { .. }) => Nack::dead_letter("slow").into(),
            other => default_on_result(other),
        })
        .start()
}

fn main() {}
