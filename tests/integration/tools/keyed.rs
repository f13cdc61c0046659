//! Keyed queues in the CLI and in the dashboard.

use serde_json::json;
use windlass::Message;
use windlass::source::Cause;

use crate::program::Program;
use crate::sites::Site;
use crate::support::sqlite::File;
use crate::web::Web;

#[tokio::test(flavor = "multi_thread")]
async fn the_tools_create_convert_and_show_a_keyed_queue() {
    let file = File::new();
    let program = Program::new(&file.url());
    program.run("create orders --max-per-key 1").await.expect(0, &[]);
    program.run("status").await.expect(0, &["max per key"]);
    program.feed("publish orders --key <acme>", "1\n2\n").await.expect(0, &[]);
    program.run("publish orders 3 --key small").await.expect(0, &[]);
    let status = &program.json("status orders").await[0];
    assert_eq!([&status["ready"], &status["max_per_key"]], [3, 1]);
    assert_eq!(
        status["busiest_keys"],
        json!([{ "key": "<acme>", "count": 2 }, { "key": "small", "count": 1 }])
    );
    let page = Web::of_program(&program, "dashboard").await.until("queue?name=orders", "Busiest keys").await;
    assert!(page.contains("acme") && !page.contains("<acme>"), "{page}");

    program.run("convert orders").await.expect(2, &["--max-per-key"]);
    program.run("convert orders --plain --read-only").await.expect(2, &["forbids"]);
    program.run("convert orders --plain").await.expect(0, &["is plain"]);
    program.run("create orders --max-per-key 1").await.expect(2, &["windlass convert"]);
    program.run("convert orders --max-per-key 2").await.expect(0, &["is keyed"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_and_dead_letters_show_their_keys_and_are_selected_by_them() {
    let site = Site::sqlite().await;
    let program = &site.program;
    let messages = || ["acme", "acme", "small"].map(|key| Message::new("{}").with_key(key));
    site.fail("orders", messages().into(), |_| Cause::new("terminal")).await;
    site.broker.convert_queue("orders", Some(1)).await.unwrap();
    for message in messages() {
        site.broker.publish("orders", message).await.unwrap();
    }
    let web = Web::of_program(program, "dashboard").await;
    web.until("queue?name=orders", "list=ready&#38;key=acme").await;
    for (command, page) in [("messages", "messages"), ("dlq", "queue")] {
        program.run(&format!("{command} list orders")).await.expect(0, &[" key ", " acme ", " small "]);
        let found = program.json(&format!("{command} list orders --key acme")).await;
        assert_eq!(
            [&found[0]["key"], &found[1]["key"], &found[2]],
            [&json!("acme"), &json!("acme"), &json!(null)]
        );
        let page = web.get(&format!("{page}?name=orders&key=small")).await;
        assert!(page.contains(r#""Key">small<"#) && !page.contains(r#""Key">acme<"#), "{page}");
    }
    assert_eq!(program.json("messages delete orders --key acme --yes").await["deleted"], 2);
    assert_eq!(program.json("dlq purge orders --key small --yes").await["deleted"], 1);
    assert!(web.get(&web.plan("plan-delete?name=orders&key=acme").await).await.contains("Nothing can be"));
    site.expect_counts("orders", 1, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_key_that_status_names_selects_the_messages_of_an_outbox() {
    let site = Site::sqlite().await;
    site.program.run("create outbox --max-per-key 1").await.expect(0, &[]);
    site.program.run("publish outbox 1 --key acme --header windlass-to-queue=orders").await.expect(0, &[]);
    let status = site.program.json("status outbox").await;
    let key = status[0]["busiest_keys"][0]["key"].as_str().unwrap();
    assert_eq!(site.program.json(&format!("messages list outbox --key {key}")).await[0]["body"], "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_flag_marks_lines_as_latest_only() {
    let site = Site::sqlite().await;
    site.program.run("create index --max-per-key 1").await.expect(0, &[]);
    let lines = r#"{"windlass_message": 1, "headers": {"windlass-key": "a", "windlass-latest": true}}"#;
    let lines = format!("{lines}\n").repeat(5);
    site.program.feed("publish index", &lines).await.expect(0, &[]);
    site.expect_counts("index", 5, 0).await;
    site.program.feed("publish index --header windlass-latest=true", &lines).await.expect(0, &[]);
    site.expect_counts("index", 6, 0).await;
}
