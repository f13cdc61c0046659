//! The files in `examples/monitoring`, with a real Prometheus. `PROMETHEUS_SERVER` has its command.

use std::collections::BTreeSet;
use std::process::Stdio;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;

use crate::examples::example;
use crate::support::{Server, bounded, tls_provider, until, until_some};

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/monitoring");

/// The metrics that exist only after a fault. `tools/exporters.rs` checks their names.
const AFTER_FAULTS: [&str; 2] = ["windlass_consumers_stalled", "windlass_settle_errors_total"];

fn read(name: &str) -> String {
    std::fs::read_to_string(format!("{FOLDER}/{name}")).unwrap()
}

async fn promtool(arguments: &[&str], input: &str) {
    let command = std::env::var("PROMETHEUS_SERVER")
        .expect("run `export PROMETHEUS_SERVER=$(tests/servers/prometheus)`");
    let mut tool = Command::new(command);
    tool.arg("promtool")
        .args(arguments)
        .current_dir(FOLDER)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = tool.kill_on_drop(true).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).await.unwrap();
    let ended = bounded("promtool ends", child.wait_with_output()).await.unwrap();
    assert!(ended.status.success(), "{}", String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()));
}

#[tokio::test]
async fn each_alert_has_a_test_that_passes() {
    let (rules, tests) = (read("alerts.yml"), read("alerts_test.yml"));
    let alerts = Vec::from_iter(rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")));
    assert!(!alerts.is_empty());
    for alert in alerts {
        assert!(
            tests.contains(&format!("alertname: {alert}\n        exp_alerts:\n")),
            "no test lets {alert} fire"
        );
    }
    promtool(&["test", "rules", "alerts_test.yml"], "").await;
}

#[tokio::test]
async fn the_text_of_the_gauges_is_valid_for_any_name() {
    let broker = windlass::open("memory:").await.unwrap();
    broker.create_queues(["orders", "a\"\\{b}", "größe"]).await.unwrap();
    let metrics = windlass::overview::QueueMetrics::new(windlass::overview::Overview::new(&broker));
    promtool(&["check", "metrics"], &metrics.render().await).await;
}

struct Prometheus(Server, reqwest::Client);

impl Prometheus {
    async fn scrape(target: &str) -> Self {
        let path = format!("{}/prometheus-{}.yml", env!("CARGO_TARGET_TMPDIR"), std::process::id());
        let config = read("prometheus.yml").replace("127.0.0.1:9470", target).replace("15s", "1s");
        std::fs::write(&path, config.replace("alerts.yml", &format!("{FOLDER}/alerts.yml"))).unwrap();
        // Another test may have installed it.
        let _ = tls_provider().install_default();
        let server = Server::start("PROMETHEUS_SERVER", &["--config.file", &path]).await;
        Self(server, reqwest::Client::builder().no_proxy().build().unwrap())
    }

    /// Returns the first value of a query, if it has one.
    async fn first(&self, query: &str) -> Option<f64> {
        let url = reqwest::Url::parse_with_params(
            &format!("http://127.0.0.1:{}/api/v1/query", self.0.port()),
            [("query", query)],
        );
        // While it starts, the server sends no JSON.
        let reply: Value =
            bounded(query, self.1.get(url.unwrap()).send()).await.unwrap().json().await.ok()?;
        assert_eq!(reply["status"], "success", "{query}: {reply}");
        reply["data"]["result"][0]["value"][1].as_str()?.parse().ok()
    }

    async fn until_known(&self, query: &str) -> f64 {
        until_some(query, async || self.first(query).await.filter(|value| !value.is_nan())).await
    }
}

#[tokio::test]
async fn prometheus_has_each_metric_of_the_alerts_the_panels_and_the_scaler() {
    let mut service =
        example("monitoring").env("METRICS_ADDRESS", "127.0.0.1:0").stdout(Stdio::piped()).spawn().unwrap();
    let line =
        bounded("the example starts", BufReader::new(service.stdout.as_mut().unwrap()).lines().next_line())
            .await;
    let line = line.unwrap().expect("an address");
    let prometheus = Prometheus::scrape(line.split('/').nth(2).unwrap()).await;

    let (grafana, keda) = (read("grafana.json"), read("keda.yml"));
    let all = [&*grafana, &keda, &read("alerts.yml")].concat();
    let words = all.split(|character: char| !character.is_ascii_alphanumeric() && character != '_');
    for name in BTreeSet::from_iter(
        words.filter(|word| word.starts_with("windlass_") && !AFTER_FAULTS.contains(word)),
    ) {
        // The series of an earlier verdict is NaN.
        prometheus.until_known(&format!("{name} >= 0")).await;
    }
    for panel in serde_json::from_str::<Value>(&grafana).unwrap()["panels"].as_array().unwrap() {
        let query = panel["targets"][0]["expr"].as_str().unwrap();
        prometheus.until_known(&query.replace("$queue", ".+").replace("$__rate_interval", "1m")).await;
    }
    let alert = r#"ALERTS{alertname="WindlassQueueWithoutConsumer", queue="reports"}"#;
    until("the alert is pending", async || prometheus.first(alert).await.is_some()).await;

    let scaler = keda.lines().find_map(|line| line.trim().strip_prefix("query: ")).unwrap();
    assert_eq!(prometheus.first(&scaler.replace("orders", "reports")).await, Some(1.0));
    assert_eq!(prometheus.first(&scaler.replace("orders", "unknown")).await, None);
}
