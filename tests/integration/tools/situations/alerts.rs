//! Runs the shipped alerts on recorded scrapes, with `promtool`.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::process::Command;

use super::table::Situation;
use crate::support::bounded;

const RULES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/monitoring/alerts.yml");

/// The alerts about the effects of a fault, which do not claim its cause.
const EFFECTS: &str = "WindlassMessagesTooOld|WindlassBacklogNotShrinking|WindlassNewDeadLetters";

#[derive(Default)]
pub(super) struct Recording {
    series: BTreeMap<String, Vec<String>>,
    scrapes: usize,
}

impl Recording {
    pub(super) const INTERVAL: Duration = Duration::from_secs(15);

    pub(super) fn add(&mut self, scrape: &str) {
        for line in scrape.lines().filter(|line| !line.starts_with('#')) {
            let (name, value) = line.rsplit_once(' ').unwrap();
            self.series
                .entry(name.into())
                .or_insert_with(|| vec!["_".into(); self.scrapes])
                .push(value.into());
        }
        self.scrapes += 1;
        self.series.values_mut().for_each(|values| values.resize(self.scrapes, "stale".into()));
    }

    pub(super) async fn expect(&self, broker: &str, situations: &[Situation]) {
        let mut checks = Vec::new();
        for situation in situations {
            let firing = format!(r#"alertstate="firing", queue=~"{situation:?}(.fifo)?""#);
            let alert = situation.cell(broker).alert;
            let right = alert.map(|alert| format!("{alert}|{EFFECTS}")).unwrap_or_default();
            checks.push(self.check(
                &format!(r#"count_over_time(ALERTS{{{firing}, alertname!~"{right}"}}[1h])"#),
                json!([]),
            ));
            if let Some(alert) = alert {
                checks.push(self.check(
                    &format!(r#"count(ALERTS{{{firing}, alertname="{alert}"}})"#),
                    json!([{ "labels": "{}", "value": 1 }]),
                ));
            }
        }
        self.run(&format!("situations-{broker}"), checks).await;
    }

    /// Returns a check that no critical alert has ever fired for a queue.
    pub(super) fn never_critical(&self, queue: &str) -> Value {
        let alerts = format!(r#"ALERTS{{alertstate="firing", severity="critical", queue="{queue}"}}"#);
        self.check(&format!("count_over_time({alerts}[1d])"), json!([]))
    }

    /// Returns a check that an alert has fired for a queue without a break in the last 40 minutes.
    pub(super) fn keeps_firing(&self, queue: &str, alert: &str) -> Value {
        let alerts = format!(r#"ALERTS{{alertstate="firing", alertname="{alert}", queue="{queue}"}}"#);
        let query = format!("count(count_over_time({alerts}[40m]) >= 160)");
        self.check(&query, json!([{ "labels": "{}", "value": 1 }]))
    }

    pub(super) async fn run(&self, name: &str, checks: Vec<Value>) {
        let series =
            self.series.iter().map(|(name, values)| json!({ "series": name, "values": values.join(" ") }));
        let test = json!({ "interval": "15s", "input_series": Value::from_iter(series), "promql_expr_test": checks });
        let path = format!("{}/{name}.yml", env!("CARGO_TARGET_TMPDIR"));
        std::fs::write(
            &path,
            json!({ "rule_files": [RULES], "evaluation_interval": "15s", "tests": [test] }).to_string(),
        )
        .unwrap();

        let tool = std::env::var("PROMETHEUS_SERVER")
            .expect("run `export PROMETHEUS_SERVER=$(tests/servers/prometheus)`");
        let ended = Command::new(tool).args(["promtool", "test", "rules", &path]).kill_on_drop(true).output();
        let ended = bounded("promtool ends", ended).await.unwrap();
        assert!(
            ended.status.success(),
            "{name}: {}",
            String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat())
        );
    }

    fn check(&self, query: &str, expected: Value) -> Value {
        let end = Self::INTERVAL.as_secs() * (self.scrapes as u64 - 1);
        json!({ "expr": query, "eval_time": format!("{end}s"), "exp_samples": expected })
    }
}
