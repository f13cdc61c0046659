use std::time::Duration;

use futures::future::join_all;
use lapin::BasicProperties;
use lapin::options::BasicGetOptions;
use lapin::types::{AMQPValue, FieldTable};
use serde_json::{Value, json};
use windlass::ErrorKind;
use windlass::admin::{Admin, Deployment, Plan};
use windlass::source::Nack;

use crate::support::rabbit::{Node, Options, QueueType, Raw, Series, Tls, segment};
use crate::support::{Authority, bounded, receive, until, until_at_most, until_some};

const PASSWORD: &str = "S3cret / of the service";

/// A virtual host of one test on the shared node.
struct Bench {
    node: &'static Node,
    vhost: String,
    user: String,
    admin: Admin,
}

impl Bench {
    async fn new(vhost: &str) -> Self {
        let node = Node::shared().await;
        node.delete_vhost_afterwards(vhost);
        let admin = Admin::new(node.management().url(), "guest", "guest");
        Self { node, vhost: vhost.to_owned(), user: format!("service of {vhost}"), admin }
    }

    fn deployment(&self) -> Deployment {
        Deployment::new(&self.vhost)
            .user(&self.user)
            .password(PASSWORD)
            .topic("prices")
            .queue("orders")
            .queue_policy("bills", "max-length", 500)
    }

    async fn plan(&self, deployment: &Deployment) -> Plan {
        bounded("plan", self.admin.plan(deployment)).await.unwrap()
    }

    /// Applies the deployment, and checks that nothing is left to change.
    async fn apply(&self, deployment: &Deployment) -> Plan {
        let applied = bounded("apply", self.admin.apply(deployment)).await.unwrap();
        assert_eq!(self.plan(deployment).await.changes, [""; 0]);
        applied
    }

    /// Sends a request to `/api/{kind}/{vhost}{rest}`.
    async fn request(&self, method: &str, kind: &str, rest: &str, body: Value) -> Value {
        let path = format!("/api/{kind}/{}{rest}", segment(&self.vhost));
        let (status, answer) = self.node.management().request(method, &path, Some(&body)).await;
        assert!((200..300).contains(&status), "{method} {path}: {status} {answer}");
        answer
    }

    async fn raw(&self) -> Raw {
        Raw::connect(&self.node.uri().replace(self.node.vhost(), &segment(&self.vhost))).await
    }

    fn service_uri(&self, password: &str) -> String {
        let login = format!("{}:{}@", segment(&self.user), segment(password));
        self.node.uri().replace("guest:guest@", &login).replace(self.node.vhost(), &segment(&self.vhost))
    }

    async fn login(&self, password: &str) -> lapin::Result<Raw> {
        Raw::try_connect(&self.service_uri(password)).await
    }
}

#[tokio::test]
async fn a_plan_lists_all_changes_and_makes_none() {
    let bench = Bench::new("plan").await;
    let deployment = bench.deployment();
    let plan = bench.plan(&deployment).await;
    let expected = [
        r#"create virtual host "plan""#,
        r#"grant this login all permissions in virtual host "plan""#,
        "create the user",
        "create permissions of the user",
        r#"create exchange "prices""#,
        r#"create exchange "dead-letters""#,
        r#"create policy "windlass.bills.dlq""#,
        r#"create queue "bills.dlq""#,
        r#"bind queue "bills.dlq" to exchange "dead-letters""#,
        r#"create policy "windlass.bills""#,
        r#"create queue "bills""#,
        r#"create policy "windlass.orders.dlq""#,
        r#"create queue "orders.dlq""#,
        r#"bind queue "orders.dlq" to exchange "dead-letters""#,
        r#"create policy "windlass.orders""#,
        r#"create queue "orders""#,
    ];
    assert_eq!(plan.changes, expected);
    assert_eq!(bench.plan(&deployment).await, plan, "a plan changes nothing");

    assert_eq!(bench.apply(&deployment).await, plan);
    let again = bench.apply(&deployment).await;
    assert_eq!(again.to_string(), "nothing to change\n");
    let queues = bench.node.management().queues("plan").await;
    let is_safe = |queue: &Value| queue["durable"] == true && queue["type"] == "quorum";
    assert!(queues.len() == 4 && queues.iter().all(is_safe), "{queues:?}");
}

#[tokio::test]
async fn new_settings_apply_to_existing_queues() {
    let bench = Bench::new("settings").await;
    bench.apply(&bench.deployment()).await;
    let deployment = Deployment::new("settings").queue("orders").queue("bills");
    let changed = bench.apply(&deployment.dead_letter_max_age_days(3).dead_letter_max_messages(10)).await;
    let update = "max-length null -> 10, message-ttl null -> 259200000, overflow null -> \"drop-head\"";
    let expected = [
        &format!(r#"update policy "windlass.bills.dlq": {update}"#),
        r#"update policy "windlass.bills": remove max-length"#,
        &format!(r#"update policy "windlass.orders.dlq": {update}"#),
    ];
    assert_eq!(changed.changes, expected);

    let raw = bench.raw().await;
    until("the queue keeps 10 messages", || async {
        raw.publish("orders.dlq", "m", b"").await;
        raw.publish("orders.dlq", "m", b"").await && raw.count("orders.dlq").await == Some((10, 0))
    })
    .await;
}

/// Receives a message 25 times without an ack. Returns false if it does not arrive again within `limit`.
async fn survives_lost_channels(raw: &Raw, queue: &str, limit: Duration) -> bool {
    assert!(raw.publish(queue, "m", b"").await);
    for _ in 0..25 {
        let channel = raw.channel().await;
        let get = || async { channel.basic_get(queue.into(), BasicGetOptions::default()).await.unwrap() };
        if until_at_most(limit, get).await.is_none() {
            return false;
        }
        bounded("close", channel.close(200, "lost".into())).await.unwrap();
    }
    true
}

#[tokio::test]
async fn lost_connections_drop_no_message() {
    let bench = Bench::new("lost").await;
    bench.node.management().put_vhost("lost").await;
    let raw = bench.raw().await;
    // Both have the default limit of the broker. The deployment contains one of them.
    for queue in ["older", "other"] {
        raw.declare(queue, QueueType::Quorum, FieldTable::default()).await;
    }
    let applied = bench.apply(&bench.deployment().queue("older")).await;
    assert_eq!(applied.conflicts, [""; 0]);
    for queue in ["orders", "orders.dlq", "older"] {
        assert!(survives_lost_channels(&raw, queue, Duration::from_secs(60)).await, "{queue}");
    }
    let has_no_limit = bench.node.series() < Series(4, 0);
    let limit = Duration::from_secs(if has_no_limit { 60 } else { 3 });
    assert_eq!(survives_lost_channels(&raw, "other", limit).await, has_no_limit);
}

#[tokio::test]
async fn expired_messages_are_dead_lettered_for_every_valid_queue_name() {
    const NAMES: [&str; 8] = [
        "a/b",
        "two words",
        "100%",
        "%2f",
        "Bestellungen für Łódź 注文",
        "a.b+c(x)|[d]{2}^$\\d*?",
        "#&=?;:@,'\"<>~!`",
        "…/../.",
    ];
    let longest = "%".repeat(237);
    let bench = Bench::new("names / % ä?#").await;
    let deployment = bench.deployment().topic("to / all % ö").dead_letter_exchange("dead / letters % ß");
    let names = || NAMES.into_iter().chain([longest.as_str()]);
    bench.apply(&names().fold(deployment, Deployment::queue)).await;
    let raw = bench.raw().await;
    for name in names() {
        let properties = BasicProperties::default().with_message_id(name.into()).with_expiration("1".into());
        assert!(raw.publish_with(name, b"", properties).await);
    }
    for name in names() {
        let dead_letters = format!("{name}.dlq");
        assert_eq!(until_some(&dead_letters, || raw.get(&dead_letters)).await.id(), name);
    }
}

#[tokio::test]
async fn a_service_works_with_its_deployment() {
    let bench = Bench::new("service").await;
    let deployment = bench.deployment();
    bench.apply(&deployment).await;
    let broker = windlass::open(&bench.service_uri(PASSWORD)).await.unwrap();
    let prices = broker.subscribe("prices").await.unwrap();
    broker.broadcast("prices", "250").await.unwrap();
    assert_eq!(receive(&prices).await.message.body(), "250");

    broker.create_queue("orders").await.unwrap();
    broker.publish("orders", "lamp").await.unwrap();
    let orders = broker.source("orders").await.unwrap();
    for nack in [Nack::retry_after(Duration::from_millis(1), "test"), Nack::dead_letter("test")] {
        let delivery = receive(&orders).await;
        orders.nack(delivery.receipt, nack).await.unwrap();
    }
    assert_eq!(broker.browse("orders.dlq", 10).await.unwrap().len(), 1);

    // The broker refuses to declare a queue with other arguments than those of the driver.
    let raw = bench.raw().await;
    let mut arguments = FieldTable::default();
    arguments.insert("x-delivery-limit".into(), AMQPValue::LongInt(1_000_000));
    arguments.insert("x-overflow".into(), AMQPValue::LongString("reject-publish".into()));
    raw.declare("orders.dlq", QueueType::Quorum, arguments.clone()).await;
    for (name, text) in [
        ("x-dead-letter-exchange", ""),
        ("x-dead-letter-routing-key", "orders.dlq"),
        ("x-dead-letter-strategy", "at-least-once"),
    ] {
        arguments.insert(name.into(), AMQPValue::LongString(text.into()));
    }
    raw.declare("orders", QueueType::Quorum, arguments).await;
    assert_eq!(bench.plan(&deployment).await, Plan::default());
}

#[tokio::test]
async fn the_password_and_the_permissions_of_the_user_can_change() {
    let bench = Bench::new("user").await;
    let deployment = bench.deployment();
    let without_password = Deployment::new("user").user(&bench.user);
    let error = bench.admin.apply(&without_password).await.unwrap_err();
    assert!(error.to_string().contains("`user` does not exist"), "{error}");

    bench.apply(&deployment).await;
    bench.login(PASSWORD).await.unwrap();
    let changed = bench.apply(&deployment.clone().password("new").permissions("", ".*", ".*")).await;
    let expected =
        ["change the password of the user", r#"update permissions of the user: configure ".*" -> """#];
    assert_eq!(changed.changes, expected);
    assert!(bench.login(PASSWORD).await.is_err());
    bench.apply(&without_password).await;
    bench.login("new").await.expect("the password stays if none is given");

    let own = Deployment::new("user").user("guest");
    assert_eq!(bench.admin.apply(&own).await.unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test]
async fn differences_that_cannot_be_changed_are_conflicts() {
    let bench = Bench::new("conflicts").await;
    bench.node.management().put_vhost("conflicts").await;
    let raw = bench.raw().await;
    raw.declare("orders", QueueType::Classic, FieldTable::default()).await;
    let mut arguments = FieldTable::default();
    arguments.insert("x-max-length".into(), AMQPValue::LongInt(100));
    raw.declare("orders.dlq", QueueType::Quorum, arguments).await;
    bench.request("PUT", "exchanges", "/prices", json!({"type": "topic", "durable": true})).await;

    let deployment = bench.deployment().dead_letter_max_messages(100_000);
    let conflicts = bench.apply(&deployment).await.conflicts;
    let expected = [
        r#"exchange "prices" has different settings (current -> wanted: type "topic" -> "fanout"); delete it and apply again"#,
        r#"queue "orders.dlq" has different settings (current -> wanted: max-length 100 -> 100000); empty it, delete it and apply again"#,
        r#"queue "orders" has different settings (current -> wanted: type "classic" -> "quorum"); empty it, delete it and apply again"#,
    ];
    assert_eq!(conflicts, expected);

    let policy =
        json!({"pattern": "^bills", "apply-to": "queues", "priority": 200, "definition": {"max-length": 9}});
    bench.request("PUT", "policies", "/other", policy.clone()).await;
    bench.request("PUT", "operator-policies", "/limit", policy).await;
    until("the broker names the policies", || async {
        let conflicts = bench.plan(&deployment).await.conflicts;
        let expected = [
            r#"policy "other" takes precedence over "windlass.bills", which therefore has no effect; give "other" a priority below 100"#,
            r#"operator policy "limit" overrides the `Deployment` for queue "bills" (current -> wanted: max-length 9 -> 500); change one to match the other"#,
        ];
        expected.iter().all(|text| conflicts.iter().any(|conflict| conflict == text))
    })
    .await;
}

#[tokio::test]
async fn several_programs_can_apply_a_deployment_at_once() {
    for round in 0..3 {
        let bench = Bench::new(&format!("race {round}")).await;
        let deployment = bench.deployment();
        for applied in join_all((0..4).map(|_| bench.admin.apply(&deployment))).await {
            assert_eq!(applied.unwrap().conflicts, [""; 0]);
        }
        assert_eq!(bench.plan(&deployment).await, Plan::default());
    }
}

#[tokio::test]
async fn only_administrators_can_apply() {
    let bench = Bench::new("rights").await;
    bench.node.management().put_vhost("rights").await;
    for (tags, password, expected) in [
        ("", "right", Err(ErrorKind::Refused)),
        ("monitoring", "right", Err(ErrorKind::Refused)),
        ("administrator", "wrong", Err(ErrorKind::Unauthorized)),
        ("administrator", "right", Ok(())),
    ] {
        let body = json!({"password": "right", "tags": tags});
        let (status, _) = bench.node.management().request("PUT", "/api/users/operator", Some(&body)).await;
        assert!((200..300).contains(&status));
        let admin = Admin::new(bench.node.management().url(), "operator", password);
        let applied = bounded("apply", admin.apply(&bench.deployment())).await;
        assert_eq!(applied.map(drop).map_err(|error| error.kind()), expected, "{tags} {password}");
    }
}

#[tokio::test]
async fn a_change_that_the_broker_refuses_is_named() {
    let bench = Bench::new("refused").await;
    let deployment = bench.deployment().queue_policy("orders", "max-length", "many");
    let error = bench.admin.apply(&deployment).await.unwrap_err();
    assert_eq!((error.kind(), error.is_transient()), (ErrorKind::Refused, false));
    assert!(error.to_string().contains(r#"trying to create policy "windlass.orders""#), "{error}");
    assert!(error.to_string().contains("many"), "{error}");
}

#[tokio::test]
async fn certificates_are_checked_on_both_sides() {
    let authority = Authority::new("tests");
    let server = authority.server(&["127.0.0.1"]);
    let tls = Tls { authority: authority.certificate(), server, demand_certificate: true };
    let node = Node::start(Options::new().tls(tls)).await;

    let client = authority.client("operator");
    let admin = Admin::new(format!("https://127.0.0.1:{}", node.management_tls_port()), "guest", "guest");
    let known = admin.clone().client_certificate(client.certificate, client.key);
    let trusting = known.clone().ca(authority.certificate());
    let deployment = Deployment::new("tls").queue("orders");
    until("the listener accepts connections", || async { trusting.plan(&deployment).await.is_ok() }).await;
    let stranger = known.ca(Authority::new("others").certificate());
    for admin in [stranger, admin.clone().ca(authority.certificate())] {
        let error = bounded("plan", admin.plan(&deployment)).await.unwrap_err();
        assert!(
            !error.is_transient() && error.to_string().contains("a TLS certificate was rejected"),
            "{error}"
        );
    }
    let error = admin.ca("no certificate").plan(&deployment).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
}
