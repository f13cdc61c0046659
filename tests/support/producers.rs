//! The routers of the guide `producers`, and the messages in `tests/support/producers`.

use serde::Deserialize;
use serde_json::Value;
use tokio_util::sync::CancellationToken;
use windlass::error::Chain;
use windlass::handler::Handler;
use windlass::router::Undecoded;
use windlass::{Context, HandlerError, Message, Router};

/// The call of a handler, as text.
type Call = Result<String, HandlerError>;

#[derive(Deserialize)]
pub struct Order {
    id: u64,
}

pub async fn created(order: Order, _: Context) -> Call {
    Ok(format!("created {}", order.id))
}

pub async fn cancelled(order: Order, _: Context) -> Call {
    Ok(format!("cancelled {}", order.id))
}

async fn uploaded(object: Value, _: Context) -> Call {
    Ok(format!("uploaded {}", object["key"].as_str().unwrap()))
}

pub async fn inserted(change: Value, _: Context) -> Call {
    Ok(format!("inserted {}", change["after"]["id"]))
}

async fn deleted(change: Value, _: Context) -> Call {
    Ok(format!("deleted {}", change["before"]["id"]))
}

async fn skip_tombstone(message: Message, _: Context) -> Call {
    if message.body().is_empty() {
        Ok("skipped".into())
    } else {
        Err(HandlerError::terminal("unexpected change"))
    }
}

pub fn router(producer: &str) -> Router<(), String> {
    match producer {
        "spring" => Router::by_header("__TypeId__")
            .route("com.example.OrderCreated", created)
            .route("com.example.OrderCancelled", cancelled),
        "masstransit" => Router::by_field("messageType")
            .payload_field("message")
            .route("urn:message:Shop.Contracts:OrderCreated", created)
            .route("urn:message:Shop.Contracts:OrderCancelled", cancelled),
        "symfony" => Router::by_header("type")
            .route(r"App\Message\OrderCreated", created)
            .route(r"App\Message\OrderCancelled", cancelled),
        "nestjs" => Router::by_field("pattern")
            .payload_field("data")
            .route("order.created", created)
            .route("order.cancelled", cancelled),
        "celery" => Router::by_header("task")
            .payload_field("1")
            .route("shop.tasks.order_created", created)
            .route("shop.tasks.order_cancelled", cancelled),
        "s3" => Router::by_field("Records.0.eventName")
            .payload_field("Records.0.s3.object")
            .route("ObjectCreated:Put", uploaded),
        "debezium" => {
            Router::by_field("op").route("c", inserted).route("d", deleted).fallback(skip_tombstone)
        }
        _ => panic!("{producer} has no router"),
    }
}

/// Returns the call or the error for a message. It is empty if the router has ignored the message.
pub async fn call(router: Router<(), String>, message: Message) -> String {
    let context = Context::new(message, CancellationToken::new());
    router.ignore_unknown().handle(Undecoded, context).await.unwrap_or_else(|error| Chain(&error).to_string())
}

pub fn captured(producer: &str, name: &str) -> Value {
    let file = match producer {
        "spring" => include_str!("producers/spring.json"),
        "masstransit" => include_str!("producers/masstransit.json"),
        "symfony" => include_str!("producers/symfony.json"),
        "nestjs" => include_str!("producers/nestjs.json"),
        "celery" => include_str!("producers/celery.json"),
        "s3" => include_str!("producers/s3.json"),
        "debezium" => include_str!("producers/debezium.json"),
        _ => panic!("{producer} has no messages"),
    };
    serde_json::from_str::<Value>(file).unwrap()["messages"].get(name).expect(name).clone()
}
