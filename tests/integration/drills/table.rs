//! Connects the drills with the tables in README.md.

use std::collections::BTreeMap;

/// Creates a test for each event of a broker. An expression gets the logs, and returns the text of its cell.
///
/// `short` drills are a part of `tests/run`, and `long` ones of `tests/run drills`. Only RabbitMQ, PostgreSQL and SQLite
/// have short ones.
macro_rules! drills {
    ($broker:literal, $logs:ident; $($length:ident $name:ident $event:literal => $drill:expr;)+) => {
        pub(crate) const CELLS: &[(&str, &str)] = &[$(($event, $broker)),+];
        $($crate::table::drills! {
            @$length
            async fn $name() {
                let $logs = &$crate::support::Logs::default();
                let _guard = $crate::support::log_to($logs.clone());
                let seen: String = $drill.await;
                assert_eq!($crate::table::cells().get(&($event, $broker)), Some(&&*seen), "README.md differs");
            }
        })+
    };
    (@short $test:item) => { #[tokio::test] $test };
    (@long $test:item) => { #[tokio::test] #[ignore = "slow; see `tests/run drills`"] $test };
}
pub(crate) use drills;

const TABLES: &str = include_str!("README.md");

/// Returns the text for each event and broker that has one, from all tables.
pub(crate) fn cells() -> BTreeMap<(&'static str, &'static str), &'static str> {
    let (mut brokers, mut cells) = (Vec::new(), BTreeMap::new());
    let (of_brokers, _) = TABLES.split_once("## Replicas").unwrap();
    for line in of_brokers.lines().filter(|line| line.starts_with("| ")) {
        let row: Vec<_> = line.trim_matches('|').split('|').map(str::trim).collect();
        if row[0] == "event" {
            brokers = row;
            continue;
        }
        let filled = brokers.iter().zip(&row).skip(1).filter(|(_, cell)| !cell.is_empty());
        cells.extend(filled.map(|(broker, cell)| ((row[0], *broker), *cell)));
    }
    cells
}

#[test]
fn each_cell_of_the_tables_comes_from_a_drill() {
    let drilled = [
        crate::kafka::CELLS,
        crate::nats::CELLS,
        crate::postgres::CELLS,
        crate::rabbitmq::amqp::CELLS,
        crate::rabbitmq::amqp10::CELLS,
        crate::redis::bullmq::CELLS,
        crate::redis::streams::CELLS,
        crate::sqlite::CELLS,
        crate::sqs::CELLS,
    ];
    let cells = std::collections::BTreeSet::from_iter(cells().into_keys());
    assert_eq!(cells, drilled.concat().into_iter().collect());
}
