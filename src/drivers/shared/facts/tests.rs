//! Compares the manual's table of abilities with the facts. The shared test cases compare the facts with real servers.

use std::time::Duration;

use super::{BrokerKind, Routing};

const GUIDE: &str = include_str!("../../../../docs/brokers.md");
const FEATURES: [&str; 9] =
    ["sqlite", "postgres", "rabbitmq", "amqp10", "kafka", "nats", "redis", "bullmq", "sqs"];

fn yes(is_able: bool) -> &'static str {
    if is_able { "yes" } else { "no" }
}

fn row(kind: &BrokerKind) -> String {
    let facts = kind.facts;
    let delays =
        |seconds| facts.has_delays && (facts.check_delay)("orders", Duration::from_secs(seconds)).is_ok();
    let has_keys = |queue| (facts.check_window)(queue, Duration::from_secs(300)).is_ok();
    let cells: [&str; _] = [
        &format!("`{}`", kind.feature),
        yes(facts.has_priorities),
        if delays(900) && !delays(901) { "15 minutes" } else { yes(delays(365 * 86_400)) },
        if has_keys("orders.fifo") && !has_keys("orders") { "FIFO" } else { yes(has_keys("orders")) },
        yes(kind.has_latest_only),
        yes(kind.has_topics),
        match kind.routing {
            Routing::None => "no",
            Routing::Exchanges => "exchanges",
            Routing::Subjects => "subjects",
        },
        yes(facts.has_groups),
        if kind.has_exact_attempts { "retries" } else { "deliveries" },
        yes(facts.live.no_listing.is_none()),
        yes(facts.live.no_changes.is_none()),
    ];
    format!("| {} |", cells.join(" | "))
}

#[test]
fn the_manual_has_the_abilities_of_each_broker() {
    let table = GUIDE.lines().skip_while(|line| !line.starts_with("| feature |")).skip(2);
    let documented = Vec::from_iter(table.take_while(|line| !line.is_empty()));
    let actual = FEATURES.into_iter().filter_map(BrokerKind::named).map(|kind| row(&kind));
    assert_eq!(documented, Vec::from_iter(actual));
}
