//! A server for requests of a test.

use std::net::Ipv4Addr;

use axum::Router;
use tokio::net::TcpListener;

/// Serves an API on this machine, and returns its URL.
pub async fn serve(api: Router) -> String {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async { axum::serve(listener, api).await });
    url
}
