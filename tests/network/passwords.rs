//! No output has a part of a password, however it is written in a URL.

use futures::future::join_all;
use proptest::prelude::*;
use windlass::Connector;
use windlass::connection::Settings;

use crate::support::{Logs, Ports, log_to};

const SCHEMES: &str = "amqp amqps amqp10 amqps10 postgres postgresql redis rediss valkey valkeys redis+sentinel sqlite sqs \
                       kafka nats bullmq bullmqs bullmq+sentinel memory unknown";

/// The words of passwords. The number is a valid port, and not one of the tests.
const SECRETS: [&str; 2] = ["s3cr3t", "65533"];

const SIGNS: [&str; 18] = [
    "@",
    "@",
    "/",
    "/",
    "?",
    "?",
    "#",
    ":",
    "&",
    "=",
    ",",
    "%",
    "%ff",
    "%40",
    " ",
    "[",
    "]",
    "?tls_ca_file=",
];

/// Returns all that connecting prints. The settings replace the host, so that no word of a password is looked up.
async fn outputs(url: String, closed_port: u16) -> String {
    let mut settings = Settings::new(&url);
    (settings.host, settings.startup_timeout_ms) = (Some(format!("127.0.0.1:{closed_port}")), Some(5));
    // SQS refuses a database before it looks for a region or for credentials.
    settings.database = url.starts_with("sqs").then(|| "none".into());
    let connector = Connector::new(settings);
    let builders = (
        windlass::rabbitmq::Config::from_uri(&url),
        windlass::postgres::Postgres::from_url(&url),
        windlass::redis::Redis::new(&url),
    );
    format!("{connector:?} {builders:?} {:?}\n", connector.clone().connect().await)
}

proptest! {
    #![proptest_config(crate::support::seeded())]

    #[test]
    fn no_output_has_a_part_of_a_password(
        parts in prop::collection::vec(prop_oneof![prop::sample::select(&SECRETS[..]), prop::sample::select(&SIGNS[..])], 1..9),
        user in "(user)?",
        end in "(:port|:1)?(/0)?([?]unknown=1)?",
    ) {
        let (logs, ports) = (Logs::default(), Ports::claim().unwrap());
        let _guard = log_to(logs.clone());
        let urls = SCHEMES.split(' ').map(|scheme| format!("{scheme}://{user}:{}@localhost{end}", parts.concat()));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let text = runtime.block_on(join_all(urls.map(|url| outputs(url, ports.plain)))).concat() + &logs.text();
        prop_assert_eq!(text.lines().find(|line| SECRETS.iter().any(|secret| line.contains(secret))), None);
    }
}

#[tokio::test]
async fn a_part_of_a_password_that_looks_like_a_host_stays_hidden() {
    let (logs, ports) = (Logs::default(), Ports::claim().unwrap());
    let _guard = log_to(logs.clone());
    for scheme in ["amqp", "amqp10", "postgres", "redis"] {
        let url = format!("{scheme}://user:a@127.0.0.1:{}/b@localhost?startup_timeout_ms=200", ports.plain);
        let text = format!("{:?} {}", windlass::open(&url).await.unwrap_err(), logs.text());
        assert!(text.contains("%40") && !text.contains("127.0.0.1"), "{text}");
    }
}

#[tokio::test]
async fn a_special_character_in_a_password_gets_a_hint() {
    for url in [
        "amqp10://user:1?secret@localhost",
        "postgres://user:1#secret@localhost",
        "amqp://user:1/secret@localhost",
        "redis://:1#secret@localhost",
    ] {
        let text = format!("{:?}", windlass::open(url).await.unwrap_err());
        assert!(text.contains("percent-encode") && !text.contains("secret"), "{text}");
    }
}
