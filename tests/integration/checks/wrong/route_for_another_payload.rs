use windlass::*;

const CREATED: Queue<String> = Queue::new("orders").with_kind("order.created");

async fn cancel(_: u32, _: Context) -> Result<(), HandlerError> {
    Ok(())
}

fn router() -> Router {
    Router::new().route_for(&CREATED, cancel)
}

fn main() {}
