//! Deployments that need no broker.

use std::future::pending;
use std::time::Duration;

use axum::Router;
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Redirect, Response};
use serde_json::json;
use windlass::ErrorKind;
use windlass::admin::{Admin, Deployment};
use windlass::clock::ControlledClock;
use windlass::error::{Chain, Error};

use crate::support::serve;

/// Needs escaping in JSON and in URLs.
const PASSWORD: &str = "zQ7x/Kw9v\"J8jq";
const SERVICE_PASSWORD: &str = "vX3k  \"pW8r@";

fn deployment() -> Deployment {
    Deployment::new("chat").user("chat-service").password(SERVICE_PASSWORD).queue("orders")
}

async fn plan(api: Router) -> Error {
    Admin::new(serve(api).await, "ops", PASSWORD).plan(&deployment()).await.unwrap_err()
}

async fn refused(deployment: Deployment) -> String {
    // Nothing listens on this port. The check comes before the connection.
    let error = Admin::new("http://127.0.0.1:1", "ops", PASSWORD).apply(&deployment).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    error.to_string()
}

#[test]
fn files_and_code_describe_the_same_deployment() {
    let code = Deployment::new("chat")
        .user("chat-service")
        .permissions("^orders", ".*", ".*")
        .topic("prices")
        .queue("orders")
        .queue_policy("bills", "max-length", 500)
        .dead_letter_exchange("letters")
        .dead_letter_max_age_days(7)
        .dead_letter_max_messages(1000);
    let toml = r#"
        vhost = "chat"
        user = "chat-service"
        topics = ["prices"]
        dead_letter_exchange = "letters"
        dead_letter_max_age_days = 7
        dead_letter_max_messages = 1000
        permissions = { configure = "^orders" }
        queues = { orders = {}, bills = { max-length = 500 } }
    "#;
    assert_eq!(toml::from_str::<Deployment>(toml).unwrap(), code);
    let json = json!({
        "vhost": "chat", "user": "chat-service", "topics": ["prices"], "dead_letter_exchange": "letters",
        "dead_letter_max_age_days": 7, "dead_letter_max_messages": 1000,
        "permissions": {"configure": "^orders"}, "queues": {"orders": {}, "bills": {"max-length": 500}},
    });
    assert_eq!(serde_json::from_value::<Deployment>(json).unwrap(), code);
    assert_eq!(toml::from_str::<Deployment>("").unwrap(), Deployment::default());
}

#[test]
fn files_contain_neither_passwords_nor_unknown_fields() {
    for text in ["password = 'x'", "queue = ['orders']", "permissions = { write = '', delete = '' }"] {
        let error = toml::from_str::<Deployment>(text).unwrap_err();
        assert!(error.to_string().contains("unknown field"), "{error}");
    }
}

#[tokio::test]
async fn names_with_control_characters_are_refused() {
    for name in ["orders\n", "a\0b", "\u{85}"] {
        for deployment in [
            Deployment::new("chat").queue(name),
            Deployment::new("chat").topic(name),
            Deployment::new("chat").dead_letter_exchange(name),
            Deployment::new(name),
        ] {
            let error = refused(deployment).await;
            assert!(error.contains("control characters"), "{error}");
        }
        refused(Deployment::new("chat").user(name)).await;
    }
}

#[tokio::test]
async fn values_that_cannot_work_are_refused() {
    let chat = || Deployment::new("chat");
    for (deployment, text) in [
        (Deployment::new(""), "0 bytes"),
        (chat().queue("q".repeat(238)), "238 bytes"),
        (chat().queue(".."), ".."),
        (chat().queue("amq.orders"), "amq.orders"),
        (chat().queue("orders.dlq"), "orders.dlq"),
        (chat().queue_policy("orders", "overflow", "drop-head"), "overflow"),
        (chat().queue_policy("orders", "queue-mode", "lazy"), "ignore the whole policy"),
        (chat().topic("dead-letters"), "dead_letter_exchange"),
        (chat().password("x"), "user"),
        (chat().dead_letter_max_age_days(0), "dead_letter_max_age_days"),
        (chat().dead_letter_max_age_days(3651), "dead_letter_max_age_days"),
        (chat().dead_letter_max_messages(0), "dead_letter_max_messages"),
    ] {
        let error = refused(deployment).await;
        assert!(error.contains(text), "{error}");
    }
}

#[track_caller]
fn assert_no_secrets(text: &str) {
    // In base64: ops:zQ7x/Kw9v"J8jq
    for secret in ["zQ7x", "Kw9v", "J8jq", "vX3k", "pW8r", "ops", "chat-service", "b3BzOnpRN3gvS3c5diJKOGpx"]
    {
        assert!(!text.contains(secret), "{secret} in {text}");
    }
}

fn printed(error: &Error) -> String {
    format!("{error} {error:?} {}", Chain(error))
}

#[tokio::test]
async fn no_error_contains_a_login_even_if_the_server_repeats_it() {
    // Answers like a broker on which nothing exists, and repeats the request that creates the user.
    let repeat = |method: Method, uri: Uri, request: axum::extract::Request| async move {
        let login = format!("{:?}", request.headers()["authorization"].to_str().unwrap());
        let body = axum::body::to_bytes(request.into_body(), 1000).await.unwrap();
        let body = String::from_utf8(body.to_vec()).unwrap();
        let (status, error) = match method {
            Method::GET => (StatusCode::NOT_FOUND, "Object Not Found".to_owned()),
            _ if !uri.path().contains("users") => return StatusCode::CREATED.into_response(),
            _ => (StatusCode::BAD_REQUEST, format!("cannot {method} {uri} {login} {body}")),
        };
        (status, json!({"error": "bad_request", "reason": error}).to_string()).into_response()
    };
    let admin = Admin::new(serve(Router::new().fallback(repeat)).await, "ops", PASSWORD);
    let plan = admin.plan(&deployment()).await.unwrap();
    assert_no_secrets(&format!("{plan} {plan:?}"));
    // This login is not a user of the broker, but for example one of LDAP.
    assert!(!plan.to_string().contains("permissions in virtual host"), "{plan}");
    let error = admin.apply(&deployment()).await.unwrap_err();
    assert!(error.to_string().contains("Basic [hidden]\" {\"password\":\"[hidden]\""), "{error}");
    assert!(error.to_string().contains("create the user"), "{error}");
    assert_no_secrets(&printed(&error));
}

#[tokio::test]
async fn debug_output_contains_no_login() {
    let admin = Admin::new("http://localhost:15672", "ops", PASSWORD).client_certificate("", PASSWORD);
    assert_no_secrets(&format!("{admin:?} {:?}", deployment()));
    for url in [
        format!("http://ops:{PASSWORD}@rabbit:15672"),
        "http://ops:zQ7x%2FKw9v@rabbit".to_owned(),
        "ops:zQ7x@rabbit".to_owned(),
    ] {
        let admin = Admin::new(url, "ops", PASSWORD);
        let error = admin.plan(&deployment()).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert_no_secrets(&format!("{admin:?} {}", printed(&error)));
    }
}

#[tokio::test]
async fn a_server_that_does_not_answer_is_a_timeout() {
    let clock = ControlledClock::new();
    let url = serve(Router::new().fallback(pending::<Response>)).await;
    let admin = Admin::new(url, "ops", PASSWORD).timeout(Duration::from_secs(30)).clock(clock.clone());
    let planning = tokio::spawn(async move { admin.plan(&deployment()).await });
    clock.until_sleepers(1).await.unwrap();
    clock.advance(Duration::from_millis(29_999)).await;
    assert!(!planning.is_finished());
    clock.advance(Duration::from_millis(1)).await;
    let error = planning.await.unwrap().unwrap_err();
    assert_eq!((error.kind(), error.is_transient()), (ErrorKind::Timeout, true), "{error}");
}

#[tokio::test]
async fn answers_of_other_servers_are_errors() {
    let other = plan(Router::new().fallback(|| async { "welcome" })).await;
    assert!(other.to_string().contains("points to the RabbitMQ management API"), "{other}");
    let missing = plan(Router::new()).await;
    assert_eq!((missing.kind(), missing.is_transient()), (ErrorKind::Refused, false), "{missing}");
    let endless = plan(Router::new().fallback(|| async { " ".repeat(17_000_000) })).await;
    assert!(endless.to_string().contains("16777216"), "{endless}");
    // The target would receive the password.
    let elsewhere =
        plan(Router::new().fallback(|| async { Redirect::temporary("http://127.0.0.1:1") })).await;
    assert!(elsewhere.to_string().contains("307"), "{elsewhere}");
    let nothing = Admin::new("http://127.0.0.1:1", "ops", PASSWORD).plan(&deployment()).await.unwrap_err();
    assert_eq!((nothing.kind(), nothing.is_transient()), (ErrorKind::Disconnected, true), "{nothing}");
}
