//! A handler that serves both a queue and an HTTP route.

use std::sync::Arc;

use axum::Router;
use axum::extract::Json;
use axum::http::StatusCode;
use axum::routing::post;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use windlass::handler::WithPolicies;
use windlass::memory::MemoryBroker;
use windlass::{Context, HandlerError, QueueConsumer};

use crate::support::serve;

#[tokio::test]
async fn a_route_and_a_queue_share_a_handler_and_its_limits() {
    let (started, gate) = (Arc::new(Semaphore::new(0)), Arc::new(Semaphore::new(0)));
    let handler = {
        let (started, gate) = (Arc::clone(&started), Arc::clone(&gate));
        move |count: u32, _: Context| {
            let (started, gate) = (Arc::clone(&started), Arc::clone(&gate));
            async move {
                started.add_permits(1);
                gate.acquire().await.map(|_| count * 2)
            }
        }
    };
    let ship = WithPolicies::new(handler)
        .concurrency(1, 0)
        .validate_input(|count: &u32| if *count > 0 { Ok(()) } else { Err("nothing to ship") });
    let ship = Arc::new(ship);

    let orders = MemoryBroker::new().queue("orders");
    orders.publish("7");
    let consumer = QueueConsumer::new(orders.source(), Arc::clone(&ship)).start().unwrap();

    let route = post(move |Json(count): Json<u32>| async move {
        ship.call(count).await.map(|shipped| shipped.to_string()).map_err(|error: HandlerError| {
            (StatusCode::from_u16(error.http_status()).unwrap(), error.to_string())
        })
    });
    let url = serve(Router::new().route("/orders", route)).await;
    let request = async |count: u32| {
        let mut stream = TcpStream::connect(url.trim_start_matches("http://")).await.unwrap();
        let head =
            "POST /orders HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-type: application/json";
        let body = count.to_string();
        let request = format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    };

    started.acquire().await.unwrap().forget();
    let busy = request(3).await;
    assert!(busy.starts_with("HTTP/1.1 503"), "{busy}");
    gate.add_permits(1);
    orders.until(|orders| orders.acked() == 1).await.unwrap();
    let shipped = request(3).await;
    assert!(shipped.starts_with("HTTP/1.1 200") && shipped.ends_with("\r\n\r\n6"), "{shipped}");
    let invalid = request(0).await;
    assert!(invalid.starts_with("HTTP/1.1 400"), "{invalid}");
    consumer.stop().await;
}
