//! The commands `dashboard` and `metrics`.

use std::net::SocketAddr;

use axum::Router;
use axum::http::header::CONTENT_TYPE;
use axum::routing::get;
use tokio::net::TcpListener;
use uuid::Uuid;
use windlass::dashboard::Dashboard;
use windlass::overview::{Overview, QueueMetrics};
use windlass::{Error, ErrorKind, Result};

use super::args::registry::Registry;
use super::args::{Metrics, Serve, variable};
use super::status;
use super::terminal::{Output, note, stop_signal};

pub(crate) async fn dashboard(
    overview: Overview,
    Serve { watched, listen }: &Serve,
    registry: &Registry,
    is_read_only: bool,
) -> Result<Output> {
    let dashboard = Dashboard::new(overview.clone()).read_only(is_read_only);
    let (dashboard, query) = match variable("WINDLASS_DASHBOARD_TOKEN") {
        Some(token) => (dashboard.token(token), String::new()),
        // No scraper can know this token, and only this machine can connect.
        None if listen.ip().to_canonical().is_loopback() => {
            let token = Uuid::new_v4().simple().to_string();
            (dashboard.token(&token).public_metrics(true), format!("?token={token}"))
        }
        // The check refuses this.
        None => (dashboard, String::new()),
    };
    let dashboard = registry.viewer()?.into_iter().fold(dashboard, Dashboard::record_viewer);
    dashboard
        .check(*listen)
        .map_err(|error| error.with_context("token variable", "WINDLASS_DASHBOARD_TOKEN"))?;
    // A mistake in the command shows here, and not only in the browser.
    status::check(overview.read().await, !watched.queues.is_empty())?;
    let (listener, address) = bind(*listen, "serve dashboard").await?;
    note(&format!("the dashboard is at http://{address}/{query}"));
    dashboard.serve(listener, stop_signal().cancelled_owned()).await.map(|()| Output::default())
}

pub(crate) async fn metrics(overview: Overview, Metrics { listen, .. }: &Metrics) -> Result<Output> {
    // One missing queue must not take the metrics of the others away, so only a wrong command ends here.
    match status::check(overview.read().await, false) {
        Err(error) if matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Unsupported) => {
            return Err(error);
        }
        // The first scrape logs any other error, and shows it in a gauge.
        _ => {}
    }
    let metrics = QueueMetrics::new(overview);
    let scrape = get(async move || ([(CONTENT_TYPE, QueueMetrics::CONTENT_TYPE)], metrics.render().await));
    let (listener, address) = bind(*listen, "serve metrics").await?;
    note(&format!("the metrics are at http://{address}/metrics"));
    tokio::select! {
        served = axum::serve(listener, Router::new().route("/metrics", scrape)) => {
            served.map_err(|error| Error::new(ErrorKind::Other, "serve metrics").with_source(error))?;
        }
        () = windlass::shutdown_signal() => {}
    }
    Ok(Output::default())
}

async fn bind(address: SocketAddr, operation: &'static str) -> Result<(TcpListener, SocketAddr)> {
    let failed = |error| {
        let text = format!("cannot listen on {address}; choose another address with `--listen`");
        Error::new(ErrorKind::Other, operation).with_message(text).with_source(error)
    };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    listener.local_addr().map(|address| (listener, address)).map_err(failed)
}
