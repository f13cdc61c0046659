use windlass::inbox::Inbox;
use windlass::*;

async fn charge(order: u64, context: Context) -> Result<String, HandlerError> {
    Inbox::new("billing").custom_key(context.queue(), order)
}

fn main() {}
