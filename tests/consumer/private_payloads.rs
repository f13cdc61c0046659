//! The errors for payloads that cannot be decoded have no value of the payload.

use std::collections::HashMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::json;
use windlass::source::DeadLetter;
use windlass::{Context, Message, QueueConsumer, Router};

use crate::bench::bench;
use crate::handler::router::routed;
use crate::support::{Logs, log_to};

const CARD: &str = "4111111111111111";

#[derive(Deserialize)]
#[allow(dead_code)] // only its errors matter
struct Payment<T> {
    n: T,
}

#[derive(Deserialize)]
enum Method {
    Cash,
}

#[derive(Deserialize)]
enum Nothing {}

/// Refuses each text, and quotes it as many crates do.
struct Account;

impl<'de> Deserialize<'de> for Account {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Err(serde::de::Error::custom(format_args!("can't find the account '{text}'")))
    }
}

/// Returns the error in the dead letter of this body. Checks that the log has the same error, and not the value.
async fn refusal<T: DeserializeOwned + Send + 'static>(body: impl Into<Message>) -> String {
    let (bench, logs) = (bench(0), Logs::default());
    let _guard = log_to(logs.clone());
    bench.queue.publish(body);
    let pay = async |_: Payment<T>, _: Context| anyhow::Ok(());
    let _consumer = QueueConsumer::new(bench.queue.source(), pay).start().unwrap();
    bench.clock.until_idle().await;
    let cause = DeadLetter::of(&bench.queue.dead_letters()[0]).unwrap().cause;
    let detail = cause.detail().unwrap().to_owned();
    assert!(logs.count(&detail) > 0 && logs.count(CARD) == 0, "{}", logs.text());
    detail
}

#[tokio::test]
async fn an_error_has_the_path_the_expected_type_and_the_position() {
    assert_eq!(
        refusal::<u64>(r#"{"n":"4111111111111111"}"#).await,
        "invalid JSON at `n`: invalid type: string, expected u64 at line 1 column 23"
    );
}

#[tokio::test]
async fn no_kind_of_error_has_the_value() {
    let confusing = json!({"n": format!("`\", expected {CARD}")});
    for (detail, expected) in [
        (refusal::<u64>(confusing.clone()).await, "invalid type: string, expected u64"),
        (refusal::<u8>(format!(r#"{{"n":{CARD}}}"#)).await, "invalid value: integer, expected u8"),
        (refusal::<String>(format!(r#"{{"n":{CARD}}}"#)).await, "invalid type: integer, expected a string"),
        (refusal::<Method>(confusing.clone()).await, "unknown variant, expected `Cash`"),
        (refusal::<Method>(json!({"n": [CARD]})).await, "expected value"),
        (refusal::<Nothing>(confusing.clone()).await, "unknown variant"),
        (refusal::<Account>(confusing).await, "can't find the account …"),
        (refusal::<u64>(json!({"m": CARD})).await, "missing field `n`"),
    ] {
        assert!(detail.contains(&format!(": {expected} at line 1")), "{detail}");
    }
}

#[tokio::test]
async fn the_path_has_only_names_that_the_type_declares() {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Strict {}

    #[derive(Deserialize)]
    #[allow(dead_code)]
    enum Change {
        Set { cents: u64 },
    }

    type Map<T> = HashMap<String, T>;
    let nested = json!({"n": [{CARD: {"Set": {"cents": "x"}}}]});
    for (detail, path) in [
        (refusal::<Map<u64>>(json!({"n": {CARD: "x"}})).await, " at `n.*`: invalid type"),
        (refusal::<HashMap<u64, u64>>(json!({"n": {CARD: "x"}})).await, " at `n.*`: invalid type"),
        (refusal::<Strict>(json!({"n": {CARD: "x"}})).await, " at `n.*`: unknown field"),
        (refusal::<Vec<Map<Change>>>(nested).await, " at `n[0].*.Set.cents`: invalid type"),
        (refusal::<u64>(format!(r#"{{"{CARD}": [1,]}}"#)).await, ": "),
    ] {
        assert!(detail.starts_with(&format!("invalid JSON{path}")), "{detail}");
    }
}

#[tokio::test]
async fn an_address_as_the_key_of_a_map_is_not_logged() {
    let (bench, logs) = (bench(0), Logs::default());
    let _guard = log_to(logs.clone());
    bench.queue.publish(r#"{"ada@example.com":"x"}"#);
    let count = async |_: HashMap<String, u64>, _: Context| anyhow::Ok(());
    let _consumer = QueueConsumer::new(bench.queue.source(), count).start().unwrap();
    bench.clock.until_idle().await;
    assert_eq!((logs.count("expected u64"), logs.count("ada@")), (1, 0), "{}", logs.text());
}

#[tokio::test]
async fn a_body_that_was_encoded_twice_is_named_as_such() {
    let detail = refusal::<u64>(json!(json!({"n": CARD}).to_string())).await;
    assert!(detail.starts_with("invalid JSON: invalid type: string, expected struct Payment"), "{detail}");
    assert!(detail.ends_with("check that the producer encodes it only once"), "{detail}");
}

#[tokio::test]
async fn a_router_that_reads_the_body_does_not_quote_it() {
    let twice =
        Message::from(json!(json!({"type": "any", "n": CARD}).to_string())).with_header("type", "any");
    for router in
        [Router::by_field("type"), Router::by_cloud_events(), Router::by_header("type").payload_field("n")]
    {
        let (_, dead) = routed(router, [twice.clone()]).await;
        assert!(dead[0].contains("string, expected an object") && !dead[0].contains(CARD), "{dead:?}");
    }
}
