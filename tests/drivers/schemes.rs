//! Drivers that a program registers for a scheme. The tests share one registry, so each has its own schemes.

use std::future::{pending, ready};
use std::io;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use windlass::connection::{ConnectionEvent, Credentials, Settings};
use windlass::memory::MemoryBroker;
use windlass::{Broker, ConnectRequest, Connector, Error, ErrorKind, Result, open, register_scheme};

use crate::support::{Logs, bounded, log_to};

async fn in_memory(_: ConnectRequest) -> Result<Broker> {
    open("memory:").await
}

/// Registers a scheme, and returns the request that its driver gets from `connector`.
async fn request_of(scheme: &str, connector: Connector) -> ConnectRequest {
    let (sender, requests) = mpsc::channel();
    let connect = move |request: ConnectRequest| {
        sender.send(request.clone()).unwrap();
        in_memory(request)
    };
    register_scheme(scheme, connect).unwrap();
    connector.connect().await.unwrap();
    requests.try_recv().unwrap()
}

fn refusal(scheme: &str) -> String {
    let error = register_scheme(scheme, in_memory).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    error.message().unwrap().to_owned()
}

#[tokio::test]
async fn open_reaches_a_registered_driver_in_any_case() {
    let memory = MemoryBroker::new();
    let orders = memory.queue("orders");
    register_scheme("My+Jobs", move |_| ready(Ok(memory.broker()))).unwrap();
    for url in ["my+jobs://host", "MY+JOBS:"] {
        tokio::spawn(open(url)).await.unwrap().unwrap().publish("orders", "lamp").await.unwrap();
    }
    assert_eq!(orders.messages().len(), 2);
}

#[tokio::test]
async fn the_driver_gets_the_url_with_the_other_settings() {
    let url = "parts://me:a%23b@one,two:2/shop?lease_ms=7&tls=true&pool=a%20b";
    let mut settings = Settings::new(url);
    (settings.database, settings.publish_timeout_ms) = (Some("billing".into()), Some(9));
    let request = request_of("parts", Connector::new(settings)).await;
    assert_eq!((request.url(), request.scheme(), request.path()), (url, "parts", "billing"));
    assert_eq!(request.hosts(1), [("one".into(), 1), ("two".into(), 2)]);
    assert_eq!(request.parameters().collect::<Vec<_>>(), [("pool", "a b")]);
    assert_eq!(
        [request.lease(), request.publish_timeout()],
        [7, 9].map(|ms| Some(Duration::from_millis(ms)))
    );
    assert!(request.tls().is_some());
    let login = request.credentials().await.unwrap();
    assert_eq!((login.user(), login.password()), (Some("me"), Some("a#b")));
    assert_eq!(format!("{request:?}"), r#"ConnectRequest { scheme: "parts", .. }"#);
}

#[tokio::test]
async fn the_driver_uses_the_credentials_and_the_observer_of_the_connector() {
    let (calls, events) = (AtomicU32::new(0), Arc::new(Mutex::new(Vec::new())));
    let seen = Arc::clone(&events);
    let connector = Connector::new(Settings::new("observed://me@host"))
        .credentials(move || ready(Ok(Credentials::new(format!("token-{}", calls.fetch_add(1, SeqCst))))))
        .on_event(move |event| seen.lock().unwrap().push(event.to_string()));
    let request = request_of("observed", connector).await;
    for token in ["token-0", "token-1"] {
        assert_eq!(request.credentials().await.unwrap(), Credentials::new(token).with_user("me"));
    }
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    request.report(ConnectionEvent::connected("host:1"));
    request.report(ConnectionEvent::blocked("full"));
    request
        .report(ConnectionEvent::lost(Error::new(ErrorKind::Other, "read").with_message("token-1 expired")));
    let lost = "lost the connection: read: failed: [hidden] expired";
    assert_eq!(
        *events.lock().unwrap(),
        ["connected to host:1", "the broker has blocked publishing: full", lost]
    );
    assert!(logs.text().contains(&format!("WARN message=observed: {lost}")), "{}", logs.text());
}

#[tokio::test]
async fn a_password_file_from_a_windows_tool_has_the_same_password() {
    let file = std::env::temp_dir().join(format!("windlass-password-{}", std::process::id()));
    let mut settings = Settings::new("saved://host");
    settings.password_file = Some(file.clone());
    let request = request_of("saved", Connector::new(settings)).await;
    let utf_16 = "\u{feff}süß\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for content in ["süß".into(), "süß\r\n".into(), "\u{feff}süß\n".into(), utf_16] {
        std::fs::write::<_, Vec<u8>>(&file, content).unwrap();
        assert_eq!(request.credentials().await.unwrap().password(), Some("süß"));
    }
    std::fs::write(&file, b"s\xfc\xdf").unwrap();
    let error = format!("{:?}", request.credentials().await.unwrap_err());
    std::fs::remove_file(file).unwrap();
    assert!(error.contains("not valid UTF-8; save it as UTF-8"), "{error}");
}

#[tokio::test]
async fn a_built_in_or_registered_scheme_cannot_be_replaced() {
    for scheme in ["memory", "AMQP", "redis+sentinel", "kafka", "sqlite"] {
        let name = scheme.to_lowercase();
        let text = format!("the scheme `{name}` is built in, and cannot be replaced; choose another one");
        assert_eq!(refusal(scheme), text);
    }
    register_scheme("twice", |_| ready(Err(Error::new(ErrorKind::Unauthorized, "first")))).unwrap();
    let text = "the scheme `twice` is already registered; register it only once, or choose another one";
    assert_eq!(refusal("Twice"), text);
    assert_eq!(open("twice:").await.unwrap_err().operation(), "first");
}

#[test]
fn a_malformed_scheme_is_refused_with_the_fix() {
    for (scheme, fault) in [
        ("", "is empty"),
        ("1st", "starts with '1'"),
        ("my_jobs", "has '_' after `my`"),
        ("café", "has 'é' after `caf`"),
        ("jobs://me:secret@host", "has ':' after `jobs`"),
    ] {
        let fix = "start with a letter, use only letters, digits, `+`, `-` and `.`, and omit `://`";
        assert_eq!(refusal(scheme), format!("the scheme {fault}; {fix}"));
    }
}

#[tokio::test]
async fn the_error_for_an_unknown_url_lists_the_registered_schemes() {
    register_scheme("listed", in_memory).unwrap();
    let text = format!("{:?}", open("unlisted://me:secret@host").await.unwrap_err());
    assert!(text.contains("`amqp://`") && text.contains("`listed://`") && !text.contains("secret"), "{text}");
}

#[tokio::test]
async fn an_error_of_the_driver_loses_its_passwords() {
    register_scheme("leaky", |request: ConnectRequest| async move {
        let password = request.credentials().await?.password().map(str::to_owned);
        let cause = std::io::Error::other(format!("{} refused {password:?}", request.url()));
        Err(Error::new(ErrorKind::Unauthorized, "connect").with_source(cause))
    })
    .unwrap();
    for (url, password) in [
        ("leaky://me:s3cr3t@host", None),
        ("leaky://me:s3cr3t%23%22@host", None),
        ("leaky://host?password=s3cr3t", Some("other-s3cr3t")),
        ("leaky://me:s3cr3t@host", Some("s3cr3t-s3c")),
        ("leaky://me:a@s3cr3t@host", None),
        ("leaky://host?Token=s3cr3t", None),
        ("leaky://s3cr3t@host", None),
        ("leaky://me:s3c@host?password=s3cr3t%23", None),
    ] {
        let mut settings = Settings::new(url);
        settings.password = password.map(Into::into);
        let error = Connector::new(settings).connect().await.unwrap_err();
        let text = format!("{error:?}");
        assert_eq!((error.kind(), error.is_transient()), (ErrorKind::Unauthorized, false));
        assert!(text.contains("hidden") && !text.contains("s3c") && !text.contains("r3t"), "{text}");
    }
}

#[tokio::test]
async fn an_error_of_the_driver_loses_an_earlier_password() {
    register_scheme("rotating", |request: ConnectRequest| async move {
        let (first, _second) = (request.credentials().await?, request.credentials().await?);
        Err(Error::new(ErrorKind::Unauthorized, "connect")
            .with_message(format!("bad {:?}", first.password())))
    })
    .unwrap();
    let logins = AtomicU32::new(0);
    let login = move || ready(Ok(Credentials::new(format!("token-{}", logins.fetch_add(1, SeqCst)))));
    let error =
        Connector::new(Settings::new("rotating://host")).credentials(login).connect().await.unwrap_err();
    assert_eq!(error.message(), Some(r#"bad Some("[hidden]")"#));
}

#[tokio::test]
async fn the_first_connect_is_repeated_and_has_a_time_limit() {
    let calls = AtomicU32::new(0);
    register_scheme("late", move |_| match calls.fetch_add(1, SeqCst) {
        0 => ready(Err(Error::new(ErrorKind::Disconnected, "connect"))),
        _ => ready(Ok(MemoryBroker::new().broker())),
    })
    .unwrap();
    assert_eq!(open("late:").await.unwrap().system(), "memory");

    register_scheme("silent", |_| pending()).unwrap();
    let error = bounded("the limit", open("silent://host?startup_timeout_ms=1")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Timeout);
    assert!(error.to_string().contains("check that the broker is running"), "{error}");

    let failed = || Error::new(ErrorKind::Disconnected, "connect");
    for (scheme, cause, gets_advice) in [
        ("down", failed().with_source(io::Error::from(io::ErrorKind::ConnectionRefused)), true),
        ("limited", failed().with_message("too many connections; raise the limit"), false),
        ("crowded", failed().with_source("max number of clients reached"), false),
    ] {
        register_scheme(scheme, move |_| ready(Err(cause.clone()))).unwrap();
        let url = format!("{scheme}://host?startup_timeout_ms=1");
        let error = bounded("the limit", open(&url)).await.unwrap_err();
        assert_eq!(error.to_string().contains("check that the broker is running"), gets_advice, "{error:?}");
    }
}
