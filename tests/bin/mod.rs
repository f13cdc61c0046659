#[path = "../../src/bin/windlass"]
#[allow(dead_code)] // `main` uses the rest
pub(crate) mod program {
    pub(crate) mod args;
    mod bodies;
    pub(crate) mod commands;
    mod editing;
    mod errors;
    mod files;
    mod letters;
    mod limits;
    mod live;
    mod messages;
    mod queues;
    mod servers;
    mod status;
    pub(crate) mod terminal;
    mod topology;
    mod views;
}

use std::process::Command;

use clap::Parser;
use serde_json::{Value, json};
use windlass::Message;
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::source::Nack;
use windlass::topology::{ExchangeSpec, Topology};

use self::program::args::Cli;
use self::program::commands;
use self::program::terminal::Exit;
use crate::support::{receive, scratch_folder};

/// Returns a queue with one waiting message and one dead letter per id.
async fn orders_with(ids: &[&str]) -> (MemoryBroker, MemoryQueue) {
    let memory = MemoryBroker::new();
    let orders = memory.queue("orders");
    let source = orders.source();
    for id in ids {
        orders.publish(Message::new("{\n  \"item\": \"\u{1b}[2J\"\n}").with_id(*id));
        let receipt = receive(&source).await.receipt;
        source.nack(receipt, Nack::dead_letter("terminal")).await.unwrap();
    }
    source.close().await.unwrap();
    orders.publish(Message::new("{}").with_id("waiting"));
    (memory, orders)
}

/// Runs a command. Returns its text, and whether it was complete.
async fn run(memory: &MemoryBroker, line: &str) -> (String, bool) {
    let cli = Cli::try_parse_from(format!("windlass {line}").split(' ')).unwrap();
    let broker = memory.broker();
    let output = Box::pin(commands::run(&broker, None, &cli)).await.unwrap();
    (output.render(cli.json).unwrap(), output.exit == Exit::Done)
}

async fn run_json(memory: &MemoryBroker, line: &str) -> Value {
    serde_json::from_str(&run(memory, &format!("--json {line}")).await.0).unwrap()
}

#[tokio::test]
async fn create_adds_the_missing_queues() {
    let (memory, orders) = orders_with(&["a"]).await;
    let expected = "queue orders is ready\nqueue mails is ready".to_owned();
    assert_eq!(run(&memory, "create orders mails").await, (expected, true));
    assert_eq!(run_json(&memory, "create mails").await, json!([{ "queue": "mails" }]));
    assert_eq!(run_json(&memory, "status mails").await[0]["dead_letters"], 0);
    assert_eq!((orders.messages().len(), orders.dead_letters().len()), (1, 1));
}

#[tokio::test]
async fn create_declares_exported_definitions_and_says_what_it_skipped() {
    let binding = |source| json!({ "vhost": "shop", "source": source, "destination": "billing", "destination_type": "queue" });
    let export = json!({
        "users": [{ "name": "ada", "password_hash": "secret" }],
        "exchanges": [{ "vhost": "shop", "name": "events", "type": "fanout" }],
        "queues": [{ "vhost": "shop", "name": "billing" }],
        "bindings": [binding("internal"), binding("events")],
    });
    let file = scratch_folder().join(format!("definitions-{}.json", std::process::id()));
    std::fs::write(&file, format!("\u{feff}\n{export:#}").replace('\n', "\r\n")).unwrap();
    let cli = Cli::try_parse_from(["windlass", "create", "--topology", file.to_str().unwrap()]).unwrap();
    let broker = MemoryBroker::new().broker();

    let output = Box::pin(commands::run(&broker, None, &cli)).await.unwrap();
    assert_eq!((output.exit, output.text.lines().count()), (Exit::Incomplete, 3));
    assert_eq!(output.notes[0], "skipped users (1)");
    assert!(
        output.notes[1].starts_with(r#"skipped binding "" from exchange "internal""#),
        "{:?}",
        output.notes
    );
    broker.publish_to("events", "", "{}").await.unwrap();

    broker.declare(&Topology::new().exchange(ExchangeSpec::fanout("internal").internal(true))).await.unwrap();
    let output = Box::pin(commands::run(&broker, None, &cli)).await.unwrap();
    assert_eq!((output.exit, output.text.lines().count(), output.notes.len()), (Exit::Done, 4, 1));
    std::fs::remove_file(file).unwrap();
}

#[tokio::test]
async fn status_shows_each_queue_and_its_dead_letters() {
    let (memory, _) = orders_with(&["a", "b"]).await;
    memory.queue("mails");
    let (text, _) = run(&memory, "status orders mails").await;
    let rows: Vec<Vec<_>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(rows[1][..5], ["orders", "1", "0", "0", "2"]);
    assert_eq!(rows[2], ["mails", "0", "0", "0", "0", "-", "no", "~0", "~0", "idle"]);
    let queue = json!({
        "queue": "orders", "ready": 1, "delayed": 0, "in_flight": 0, "dead_letters": 2,
        "accuracy": { "ready": "exact", "delayed": "exact", "in_flight": "exact", "dead_letters": "exact" },
        "verdict": "no_consumer", "in_per_second": null, "out_per_second": null, "oldest_retry_seconds": null,
    });
    let mut found = run_json(&memory, "status orders").await;
    let fields = found[0].as_object_mut().unwrap();
    assert!(
        ["oldest_seconds", "oldest_unfinished_seconds"]
            .iter()
            .all(|age| fields.remove(*age).unwrap().is_u64())
    );
    assert_eq!(
        [fields.remove("has_consumers"), fields.remove("stuck")],
        [Some(json!(false)), Some(json!("no_consumer"))]
    );
    assert_eq!(found, json!([queue]));
}

#[tokio::test]
async fn list_shows_reasons_and_peek_shows_a_body_that_cannot_control_the_terminal() {
    let (memory, _) = orders_with(&["a", "b"]).await;
    let (list, _) = run(&memory, "dlq list orders").await;
    let rows: Vec<_> = list.lines().map(|line| line.split_whitespace().take(3).collect::<Vec<_>>()).collect();
    assert_eq!(rows, [["id", "cause", "attempts"], ["a", "terminal", "1"], ["b", "terminal", "1"]]);

    let (peek, _) = run(&memory, "dlq peek orders --id b").await;
    assert!(peek.contains("windlass-origin-queue") && !peek.contains('\u{1b}'), "{peek}");
    assert!(peek.ends_with("{\n  \"item\": \"\\u{1b}[2J\"\n}\n"), "{peek}");
    let letters = run_json(&memory, "dlq peek orders --id b").await;
    assert_eq!((&letters[0]["id"], &letters[0]["cause"]), (&json!("b"), &json!("terminal")));
    assert_eq!(run(&memory, "dlq peek orders --id c").await.0, "no match among 2 dead letters");
    let (memory, _) = orders_with(&[]).await;
    assert_eq!(run(&memory, "dlq list orders").await.0, "no dead letters");
}

#[tokio::test]
async fn redrive_reports_what_it_did() {
    let (memory, orders) = orders_with(&["a", "b", "c"]).await;
    let (text, complete) = run(&memory, "dlq redrive orders --id a").await;
    assert_eq!(text, "1 of 3 dead letters redriven\n2 kept, because they do not match");
    assert!(complete);
    let summary = run_json(&memory, "dlq redrive orders --cause terminal -n 1 --rate 1000").await;
    assert_eq!(summary, json!({ "total": 2, "redriven": 1, "kept": 0, "expired": 0, "foreign": 0 }));
    assert_eq!((orders.messages().len(), orders.dead_letters().len()), (3, 1));
}

#[test]
fn errors_have_exit_codes_and_no_passwords() {
    for (line, url, code, text) in [
        ("", None, 2, "Usage"),
        ("dlq redrive orders --rate 0", None, 2, "--rate"),
        ("dlq purge orders --yes", None, 2, "--all"),
        ("dlq purge orders", None, 2, "pass a filter"),
        ("dlq retry orders", None, 2, "`windlass dlq redrive`"),
        ("dlq purge orders --yes --error=", None, 2, "--error"),
        ("publish orders {} --header tenant", None, 2, "NAME=VALUE"),
        ("publish orders {} --group billing", Some("memory:"), 2, "remove them"),
        ("publish orders --file missing.jsonl", Some("memory:"), 2, "missing.jsonl"),
        ("move orders orders", Some("memory:"), 2, "to itself"),
        ("move a b --to-url amqp://guest:secret@localhost", Some("memory:"), 2, "WINDLASS_TO_URL"),
        ("create", Some("memory:"), 2, "QUEUE"),
        ("create orders a\u{1b}b", Some("memory:"), 2, "control characters"),
        ("create orders --group billing", Some("memory:"), 2, "remove them"),
        ("create orders --deployment shop.toml", Some("memory:"), 2, "--admin-url"),
        ("create orders --admin-url unused", Some("memory:"), 2, "WINDLASS_ADMIN_USER"),
        ("status orders", None, 2, "WINDLASS_URL"),
        ("status orders --url amqp://guest:secret@localhost", None, 2, "WINDLASS_URL"),
        ("status orders --url postgres://localhost/x?password=secret", None, 2, "WINDLASS_URL"),
        ("status orders --url redis://localhost?pass=secret", None, 2, "WINDLASS_URL"),
        ("status orders", Some("ftp://guest:secret@localhost"), 2, "unknown URL"),
        ("status orders", Some("cache:6380,password=secret,ssl=True"), 2, "`rediss://:password@host:port`"),
        ("status orders --url SASL_SSL://host", None, 2, "`kafka://user:password@"),
        (
            "status orders",
            Some("memory:"),
            3,
            "queue \"orders\" does not exist; create it with `windlass create`",
        ),
        ("create orders --max-per-key 0", Some("memory:"), 2, "'--max-per-key <COUNT>'"),
        (
            "status `create_queue`",
            Some("memory:"),
            3,
            "queue \"`create_queue`\" does not exist; create it with `windlass create`",
        ),
        ("limit resume api --read-only", Some("memory:"), 2, "read-only"),
        ("dlq list orders --url memory:", Some("ftp:"), 3, "queue \"orders.dlq\" does not exist"),
    ] {
        let mut program = Command::new(env!("CARGO_BIN_EXE_windlass"));
        program.args(line.split_whitespace()).env_remove("WINDLASS_URL").env_remove("WINDLASS_ADMIN_USER");
        let output = program.envs(url.map(|url| ("WINDLASS_URL", url))).output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {error}");
        assert!(error.contains(text) && !error.contains("secret"), "{line}: {error}");
    }
}

#[tokio::test]
async fn json_contains_binary_bodies_without_loss() {
    let (memory, orders) = orders_with(&["a"]).await;
    let letter = orders.dead_letters().remove(0).with_id("b").with_body(vec![0xff_u8, 0x00]);
    memory.queue("orders.dlq").publish(letter);
    let letters = run_json(&memory, "dlq peek orders --id b").await;
    assert_eq!((&letters[0]["body"], &letters[0]["body_base64"]), (&Value::Null, &json!("/wA=")));
}

#[tokio::test]
async fn the_released_flags_and_json_fields_are_still_there() {
    let (memory, _) = orders_with(&["a"]).await;
    let filters = "--cause terminal --id a --older-than 0s --newer-than 2h --limit 1";
    for command in ["list", "peek"] {
        let letters = run_json(&memory, &format!("dlq {command} orders {filters}")).await;
        for (field, value) in [
            ("/0/id", json!("a")),
            ("/0/cause", json!("terminal")),
            ("/0/attempts", json!(1)),
            ("/0/content_type", Value::Null),
            ("/0/content_encoding", Value::Null),
            ("/0/headers/windlass-origin-queue", json!("orders")),
            ("/0/body", json!("{\n  \"item\": \"\u{1b}[2J\"\n}")),
            ("/0/body_base64", Value::Null),
        ] {
            assert_eq!(letters.pointer(field), Some(&value), "{command}: {field}");
        }
    }
    let summary = run_json(&memory, &format!("dlq purge orders -y {filters}")).await;
    assert_eq!(summary, json!({ "total": 1, "deleted": 1, "kept": 0, "foreign": 0 }));
}

#[tokio::test]
async fn commands_take_the_options_of_a_source() {
    let (memory, orders) = orders_with(&["a"]).await;
    memory.queue("failed").publish(orders.dead_letters().remove(0).with_id("b"));
    assert_eq!(run_json(&memory, "dlq list orders --dead-letter-queue failed").await[0]["id"], "b");
    assert_eq!(run_json(&memory, "--dead-letter-queue failed dlq redrive orders").await["redriven"], 1);
    assert_eq!(run_json(&memory, "status orders --dead-letter-queue failed").await[0]["dead_letters"], 0);
    assert!(Cli::try_parse_from(["windlass", "status", "orders", "--body", "payload"]).is_err());
}

#[test]
fn warnings_advise_commands_and_user_data_stays_as_it_is() {
    let file = crate::support::sqlite::File::new();
    let run = |line: &str| {
        let mut program = Command::new(env!("CARGO_BIN_EXE_windlass"));
        let output = program.args(line.split(' ')).env("WINDLASS_URL", file.url()).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    file.execute(include_str!("../drivers/sqlite/format-6.sql"));
    let created = run("create orders");
    assert!(created.contains("`windlass migrate --url"), "{created}");
    assert!(run("publish orders --file - --start-line 9").contains("no messages at or after line 9"));
    run("publish orders.dlq `create_queue` --id a");
    assert!(run("dlq peek orders").contains("`create_queue`"));
    assert!(run("dlq edit orders --id a --set-body `create_queue` --dry-run").contains("`create_queue`"));
}

#[tokio::test]
async fn all_scripts_emoji_and_spaces_are_shown_as_written_and_control_characters_are_not() {
    let memory = MemoryBroker::new();
    let orders = memory.queue("orders");
    let source = orders.source();
    let plain = ["नमस्ते", "สวัสดี", "❤️", "12\u{a0}000\u{a0}€"].map(|text| (text, text));
    let deceptive = [("a\u{1b}[2J", r"a\u{1b}[2J"), ("b\u{202e}\u{200b}", r"b\u{202e}\u{200b}")];
    for (id, (text, shown)) in plain.into_iter().chain(deceptive).enumerate() {
        let message = Message::new(format!("body {text}")).with_id(id.to_string());
        orders.publish(message.with_key(format!("key {text}")).with_header("note", format!("header {text}")));
        let cause = windlass::source::Cause::new("terminal").with_detail(format!("error {text}"));
        source.nack(receive(&source).await.receipt, Nack::dead_letter(cause)).await.unwrap();
        let (output, _) = run(&memory, &format!("dlq peek orders --id {id}")).await;
        for part in ["body", "key", "header", "error"] {
            assert!(output.contains(&format!("{part} {shown}")), "{part}: {output}");
        }
    }
}

#[tokio::test]
async fn the_pause_of_a_shared_limit_is_shown_and_ended() {
    let memory = MemoryBroker::new();
    let second = std::time::Duration::from_secs(1);
    let limit = memory.broker().shared_limit("payments-api", 100, second).await.unwrap();
    limit.pause(second * 7_200).await.unwrap();

    let seconds =
        run_json(&memory, "limit status payments-api").await["paused_for_seconds"].as_u64().unwrap();
    assert!((7_000..=7_200).contains(&seconds), "{seconds}");
    assert_eq!(run(&memory, "limit resume payment-api").await.0, "limit payment-api was not paused");
    assert!(limit.paused_for().await.unwrap().is_some());

    assert_eq!(run_json(&memory, "limit resume payments-api").await["resumed"], true);
    assert_eq!(limit.paused_for().await.unwrap(), None);
    assert_eq!(run(&memory, "limit status payments-api").await.0, "limit payments-api is not paused");
}

#[tokio::test]
async fn spaces_around_an_id_or_the_parts_of_a_header_are_ignored() {
    let memory = MemoryBroker::new();
    let (broker, _orders) = (memory.broker(), memory.queue("orders"));
    let run = async |words: &[&str]| {
        let cli = Cli::try_parse_from([&["windlass"], words].concat()).unwrap();
        Box::pin(commands::run(&broker, None, &cli)).await.unwrap().json.unwrap()
    };
    run(&["publish", "orders", "{}", "--id", "m-1", "--header", "tenant = initech"]).await;
    let found = run(&["messages", "list", "orders", "--id", "m-1 ", "--header", "tenant = initech"]).await;
    assert_eq!(found[0]["headers"], json!({ "tenant": "initech" }));
}
