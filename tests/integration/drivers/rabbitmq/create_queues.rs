//! `create_queues` and `windlass create` with the management API. Each test has its own virtual host.

use std::process::Output;

use serde_json::{Value, json};
use windlass::admin::{Admin, Deployment};
use windlass::connection::Settings;
use windlass::{Broker, Connector, ErrorKind, Result};

use crate::support::rabbit::{Node, Series};
use crate::support::{bounded, receive};

fn admin(node: &Node) -> Admin {
    Admin::new(node.management().url(), "guest", "guest")
}

fn url(node: &Node, login: &str, vhost: &str) -> String {
    node.uri().replace("guest:guest", login).replace(node.vhost(), vhost)
}

async fn connect(node: &Node, url: String, deployment: Deployment) -> Result<Broker> {
    bounded("connect", Connector::new(Settings::new(url)).admin(admin(node), deployment).connect()).await
}

async fn policy(node: &Node, vhost: &str, queue: &str) -> Value {
    let found = node.management().try_get(&format!("/api/policies/{vhost}/windlass.{queue}")).await;
    found.unwrap_or_else(|| panic!("{queue} has no policy"))["definition"].take()
}

async fn exists(node: &Node, path: &str) -> bool {
    node.management().request("GET", &format!("/api/{path}"), None).await.0 != 404
}

/// Runs `windlass create` with the management API and a file with this deployment.
async fn create(node: &Node, url: &str, queues: &[&str], deployment: &str) -> Output {
    let file = node.folder().join(format!("{}.toml", url.rsplit('/').next().unwrap()));
    std::fs::write(&file, deployment).unwrap();
    let mut program = tokio::process::Command::new(crate::support::built::cli());
    program.arg("create").args(queues).args(["--admin-url", &node.management().url()]);
    program.arg("--deployment").arg(file).envs([
        ("WINDLASS_URL", url),
        ("WINDLASS_ADMIN_USER", "guest"),
        ("WINDLASS_ADMIN_PASSWORD", "guest"),
        ("WINDLASS_ADMIN_SERVICE_PASSWORD", "s3cr3t"),
    ]);
    bounded("the program", program.output()).await.unwrap()
}

#[tokio::test]
async fn the_queues_are_those_of_the_deployment() {
    let node = Node::shared().await;
    let speaks_amqp10 = node.series() >= Series(4, 3);
    for scheme in ["amqp", "amqp10"].into_iter().filter(|scheme| *scheme == "amqp" || speaks_amqp10) {
        let vhost = format!("pipeline-{scheme}");
        node.delete_vhost_afterwards(&vhost);
        // This user cannot create queues.
        let own = |deployment: Deployment| {
            let deployment = deployment.user(&vhost).password("s3cr3t").permissions("^$", ".*", ".*");
            deployment.dead_letter_max_messages(7).queue_policy("parcels", "max-length", 5)
        };
        let url = url(node, &format!("{vhost}:s3cr3t"), &vhost).replacen("amqp", scheme, 1);
        let broker = connect(node, url, own(Deployment::default())).await.unwrap();
        broker.create_queues(["orders", "parcels"]).await.unwrap();
        broker.publish("orders", "lamp").await.unwrap();
        broker.create_queues(["orders", "orders.dlq"]).await.unwrap();
        broker.create_queue("mails").await.unwrap();

        let whole = own(Deployment::new(&vhost)).queue("orders").queue("mails");
        assert_eq!(admin(node).plan(&whole).await.unwrap().to_string(), "nothing to change\n");
        let only_the_number = json!({"max-length": 7, "delivery-limit": 1_000_000});
        assert_eq!(policy(node, &vhost, "orders.dlq").await, only_the_number);
        assert_eq!(policy(node, &vhost, "parcels").await["max-length"], 5);
        assert!(broker.list_queues().await.unwrap().iter().any(|queue| queue.name == "mails"));
        assert_eq!(receive(&broker.source("orders").await.unwrap()).await.message.body(), "lamp");
    }
}

#[tokio::test]
async fn a_wrong_name_creates_no_queue_and_a_refused_queue_is_named() {
    let (node, vhost) = (Node::shared().await, "pipeline-refusals");
    node.delete_vhost_afterwards(vhost);
    let deployment = Deployment::default().queue("audit");
    let broker = connect(node, url(node, "guest:guest", vhost), deployment).await.unwrap();
    for name in ["amq.orders", "..", ""] {
        assert_eq!(broker.create_queues(["orders", name]).await.unwrap_err().kind(), ErrorKind::Invalid);
    }
    for queue in ["audit", "orders"] {
        assert!(!exists(node, &format!("queues/{vhost}/{queue}")).await);
    }

    let stream = json!({"durable": true, "arguments": {"x-queue-type": "stream"}});
    node.management().request("PUT", &format!("/api/queues/{vhost}/events"), Some(&stream)).await;
    let error = broker.create_queues(["orders", "events"]).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unsupported && error.to_string().contains("events"), "{error}");
    assert!(!exists(node, &format!("queues/{vhost}/events.dlq")).await);

    let deployment = Deployment::default().queue_policy("bills", "max-length", "many");
    let broker = connect(node, url(node, "guest:guest", vhost), deployment).await.unwrap();
    let error = broker.create_queues(["orders", "bills"]).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Refused && error.to_string().contains("windlass.bills"), "{error}");
}

#[tokio::test]
async fn a_deployment_for_another_virtual_host_is_refused() {
    let node = Node::shared().await;
    let error = connect(node, node.uri().replace(node.vhost(), "%2f"), Deployment::new("pipeline-other"))
        .await
        .unwrap_err();
    let text = r#"the `Deployment` uses the virtual host "pipeline-other", but the URL uses "/"; use the same virtual host in both"#;
    assert_eq!((error.kind(), error.message()), (ErrorKind::Invalid, Some(text)));
    assert!(!exists(node, "vhosts/pipeline-other").await);
}

#[tokio::test]
async fn the_program_creates_a_pipeline_in_a_new_virtual_host() {
    let (node, vhost) = (Node::shared().await, "pipeline-program");
    node.delete_vhost_afterwards(vhost);
    let url = url(node, "program:s3cr3t", vhost);
    let deployment = "user = 'program'\ndead_letter_max_age_days = 1";
    for (queues, deployment, text) in [
        (["orders", "amq.parcels"], deployment, "amq.parcels"),
        (["orders", "parcels"], "user = 'program'\npassword = 's3cr3t'", "line 2"),
    ] {
        let output = create(node, &url, &queues, deployment).await;
        let errors = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{errors}");
        assert!(errors.contains(text) && !errors.contains("s3cr3t"), "{errors}");
        assert!(!exists(node, &format!("vhosts/{vhost}")).await);
    }
    for _ in 0..2 {
        let output = create(node, &url, &["orders", "parcels"], deployment).await;
        assert_eq!(String::from_utf8(output.stderr).unwrap(), "");
        assert_eq!(
            String::from_utf8(output.stdout).unwrap(),
            "queue orders is ready\nqueue parcels is ready\n"
        );
        assert!(output.status.success());
    }
    let only_the_age = json!({"message-ttl": 86_400_000, "delivery-limit": 1_000_000});
    assert_eq!(policy(node, vhost, "parcels.dlq").await, only_the_age);
    assert!(exists(node, &format!("queues/{vhost}/parcels")).await);
}

#[tokio::test]
async fn existing_queues_users_and_policies_stay_as_they_are() {
    let (node, vhost) = (Node::shared().await, "pipeline-guest");
    node.delete_vhost_afterwards(vhost);
    let first =
        Deployment::new(vhost).user("lodger").password("old").permissions("^(plain|mails)", ".*", ".*");
    admin(node).apply(&first.clone().dead_letter_max_messages(5_000_000).queue("orders")).await.unwrap();
    let url = url(node, "lodger:old", vhost);
    windlass::open(&url).await.unwrap().create_queue("plain").await.unwrap();

    let output = create(node, &url, &["orders", "plain", "mails", "mails.dlq"], "user = 'lodger'").await;
    let warnings = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{warnings}");
    for part in ["the user", "orders", "plain"] {
        assert!(
            warnings.lines().any(|line| line.contains(part) && line.contains("left unchanged")),
            "{warnings}"
        );
    }
    let unchanged =
        admin(node).plan(&first.dead_letter_max_messages(5_000_000).queue("orders")).await.unwrap();
    assert_eq!(unchanged.to_string(), "nothing to change\n");
    for queue in ["plain", "plain.dlq"] {
        assert!(!exists(node, &format!("policies/{vhost}/windlass.{queue}")).await);
    }
    assert_eq!(policy(node, vhost, "mails.dlq").await, json!({"delivery-limit": 1_000_000}));
}

#[tokio::test]
async fn the_program_removes_the_limits_that_an_earlier_release_has_set_by_default() {
    let (node, vhost) = (Node::shared().await, "pipeline-upgraded");
    node.delete_vhost_afterwards(vhost);
    // With a limit, the dead-letter queue has the arguments that it had then.
    let first = Deployment::new(vhost).user("old").password("s3cr3t").dead_letter_max_messages(1);
    admin(node).apply(&first.queue("orders")).await.unwrap();
    let (url, month) = (url(node, "old:s3cr3t", vhost), 2_592_000_000_u64);
    for (length, deployment, mut expected, warns) in [
        (100_000, "", json!({}), false),
        (100_000, "dead_letter_max_age_days = 30", json!({"message-ttl": month}), false),
        (500, "", json!({"max-length": 500}), true),
    ] {
        let definition = json!({
            "message-ttl": month, "max-length": length, "overflow": "drop-head", "delivery-limit": 1_000_000,
        });
        let old = json!({"pattern": r"^orders\.dlq$", "apply-to": "queues", "priority": 100, "definition": definition});
        let path = format!("/api/policies/{vhost}/windlass.orders.dlq");
        assert_eq!(node.management().request("PUT", &path, Some(&old)).await.0, 204);

        let output = create(node, &url, &["orders"], &format!("user = 'old'\n{deployment}")).await;
        let notes = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success() && notes.contains("left unchanged") == warns, "{notes}");
        expected["delivery-limit"] = json!(1_000_000);
        assert_eq!(policy(node, vhost, "orders.dlq").await, expected);
    }
}
