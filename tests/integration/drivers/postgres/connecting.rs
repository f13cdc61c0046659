//! URLs, environment variables, certificates and logins.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::{Arc, Mutex};

use windlass::connection::{Credentials, Settings};
use windlass::postgres::{Config, Postgres};
use windlass::{Connector, ErrorKind};

use crate::secured::{Secured, has_abstract_sockets};
use crate::support::child::{self, Child};
use crate::support::{Identity, until, until_some};
use crate::{assert_fails, end_sessions, shared_server, url};

async fn assert_opens(url: &str) {
    windlass::open(url).await.unwrap_or_else(|error| panic!("{url}: {error:?}")).close().await.unwrap();
}

async fn assert_refused(url: &str, kind: ErrorKind, text: &str) {
    let error = assert_fails(windlass::open(url).await, kind, text);
    let logins = ["secret", "wrong", "over_tls", "in_plain", "by_certificate"];
    assert!(!logins.iter().any(|login| format!("{error:?}").contains(login)), "{error:?}");
    // Otherwise connecting would take 30 s.
    assert!(!error.is_transient(), "{error:?}");
}

/// Opens a URL in a process with only these variables. Returns `open` or the error.
async fn open_with(url: &str, variables: &str) -> String {
    let mut child = Child::start_with("connecting::child_that_opens", &[url], |command| {
        command.env_clear().envs(variables.split(' ').map(|variable| variable.split_once('=').unwrap()));
    });
    child.receive().await.unwrap()
}

#[tokio::test]
#[ignore = "other tests start it"]
async fn child_that_opens() {
    let opened = windlass::open(&child::arguments()[0]).await;
    child::send(&opened.map_or_else(|error| format!("{error:?}"), |_| "open".into()));
}

#[tokio::test]
async fn a_demand_for_encryption_is_never_ignored() {
    let url = url(shared_server().await);
    for variable in ["PGSSLMODE=verify-full", "PGSSLMODE=require", "PGREQUIRESSL=1", "PGSSLROOTCERT=system"] {
        let result = open_with(&url, variable).await;
        assert!(result.contains("does not support TLS"), "{variable}: {result}");
    }
    for parameters in ["sslmode=require", "ssl=true", "sslaccept=strict", "tls=true&sslmode=disable"] {
        assert_refused(&format!("{url}?{parameters}"), ErrorKind::Disconnected, "does not support TLS").await;
    }
    assert_eq!(open_with(&format!("{url}?sslmode=disable"), "PGSSLMODE=require").await, "open");
}

#[tokio::test]
async fn urls_of_hosts_and_of_other_clients_work() {
    let url = url(shared_server().await);
    assert_opens(&format!(" {}\n", url.replace("postgres:", "POSTGRESQL:"))).await;
    for parameters in [
        "pgbouncer=true&schema=public&connection_limit=1&pool_timeout=0&socket_timeout=5",
        "ApplicationName=a&currentSchema=b&prepareThreshold=0&targetServerType=primary&tcpKeepAlive=true",
        "pool_max_conns=10&default_query_exec_mode=exec&search_path=a&TimeZone=UTC",
        "supa=base-pooler.x&workaround=supabase-pooler.vercel&statement-cache-capacity=0&ssl-mode=prefer",
        "gssencmode=disable&client_encoding=utf8&keepalives_count=3&keepalives_idle=0&connect_timeout=-1",
        "keepalives_retries=3&keepalives_interval=5&tcp_user_timeout=9000&sslcompression=0&sslrootcert=",
    ] {
        assert_opens(&format!("{url}?{parameters}")).await;
    }
}

#[tokio::test]
async fn settings_override_the_parameters_of_the_url() {
    let unused = crate::support::Ports::claim().unwrap();
    let mut settings =
        Settings::new(format!("postgres://?host=127.0.0.1&port={}&user=a&dbname=b", unused.plain));
    settings.port = Some(shared_server().await.port());
    (settings.user, settings.database) = (Some("postgres".into()), Some("postgres".into()));
    Connector::new(settings).connect().await.unwrap();
}

#[tokio::test]
async fn variables_files_and_sockets_work_as_in_libpq() {
    let server = Secured::start().await;
    let (port, folder) = (server.port(), &server.folder);
    let address = format!("HOME={folder} PGHOST=127.0.0.1 PGPORT={port} PGDATABASE=postgres PGUSER=over_tls");
    assert_eq!(open_with("postgres://", &format!("{address} PGPASSWORD=secret")).await, "open");

    server.write(".pgpass", &format!("*:*:*:other:wrong\n127.0.0.1:{port}:postgres:over_tls:secret\n"));
    server.write(".postgresql/root.crt", &server.authority.certificate());
    assert_eq!(open_with("postgres://", &format!("{address} PGSSLMODE=verify-ca")).await, "open");
    fs::set_permissions(format!("{folder}/.pgpass"), Permissions::from_mode(0o644)).unwrap();
    assert!(open_with("postgres://", &address).await.contains("password missing"));

    let identity = server.authority.client("by_certificate");
    server.write(".postgresql/postgresql.crt", &identity.certificate);
    server.write(".postgresql/postgresql.key", &identity.key);
    server
        .write(".pg_service.conf", "[other]\nuser=a\n[queue]\n# A comment\nuser=by_certificate\n[last]\nb=c");
    assert_eq!(open_with("postgres://", &format!("{address} PGSERVICE=queue")).await, "open");
    assert!(open_with("postgres://?service=queue&sslcertmode=disable", &address).await.contains("refuse"));
    assert!(open_with("postgres://?service=absent", &address).await.contains("`absent`"));

    let encoded = folder.replace('/', "%2F").replace(':', "%3A");
    assert_opens(&format!("postgres://by_socket:secret@{encoded}:{port}/postgres")).await;
    assert_opens(&server.url("by_socket:secret", "host=~&sslmode=require")).await;
    if has_abstract_sockets() {
        assert_opens(&server.url("by_socket:secret", "host=%40windlass-tests")).await;
    }
}

#[tokio::test]
async fn variables_for_other_programs_do_not_break_a_complete_url() {
    let server = Secured::start().await;
    let (url, folder) = (server.url("over_tls:secret", ""), &server.folder);
    // JDBC keeps the key in another file.
    server.write(".postgresql/postgresql.crt", &server.authority.client("other").certificate);
    let mut results = Vec::new();
    for variables in [
        "HOME=~",
        "PGHOSTADDR=invalid",
        "PGOPTIONS=-crole=absent",
        "PGSERVICE=absent",
        "PGSSLCERT=~/missing",
        "PGSSLCERT=~/ca.pem PGSSLKEY=~/ca.pem",
        "PGSSLMODE=disable",
        "PGSSLROOTCERT=~/missing",
    ] {
        results.push((variables, open_with(&url, &variables.replace('~', folder)).await));
    }
    assert!(results.iter().all(|(_, result)| result == "open"), "{results:#?}");
}

#[tokio::test]
async fn a_host_parameter_adds_to_the_hosts_of_the_address() {
    let (url, unused) = (url(shared_server().await), crate::support::Ports::claim().unwrap());
    assert_opens(&format!("{url}?host=127.0.0.1&port={}", unused.plain)).await;
    let (closed, open) = (unused.plain, shared_server().await.port());
    assert_opens(&format!("postgres://postgres@127.0.0.1:{closed}/postgres?host=127.0.0.1&port={open}"))
        .await;
}

#[tokio::test]
async fn a_password_can_have_any_bytes() {
    let server = Secured::start().await;
    server.run("CREATE DATABASE latin ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0").await;
    let latin = crate::connect(&server.url("postgres", "dbname=latin")).await;
    latin.batch_execute("ALTER ROLE over_tls PASSWORD 'café'").await.unwrap();
    server.write(".pgpass", "*:*:*:*:wrong");
    let variables = format!("HOME={} PGPASSWORD=wrong", server.folder);
    assert_eq!(open_with(&server.url("over_tls:caf%E9", ""), &variables).await, "open");

    let mut settings = Settings::new(server.url("in_plain:caf%E9", ""));
    settings.password = Some("secret".into());
    Connector::new(settings).connect().await.unwrap();
}

#[tokio::test]
async fn each_sslmode_encrypts_and_checks_as_documented() {
    let server = Secured::start().await;
    let over_tls = |parameters| server.url("over_tls:secret", parameters);
    for parameters in [
        "",
        "sslmode=allow",
        "sslmode=require&tls_verify=none&channel_binding=require&require_auth=scram-sha-256",
        "sslmode=no-verify&ssl_max_protocol_version=TLSv1.2",
        "sslmode=require&sslaccept=accept_invalid_certs&sslsni=0",
        "sslmode=verify-ca&sslrootcert=~/ca.pem",
        "sslmode=verify-full&sslrootcert=~/ca.pem&host=localhost&hostaddr=127.0.0.1",
        "tls_ca_file=~/ca.pem&tls_server_name=localhost",
    ] {
        assert_opens(&over_tls(parameters)).await;
    }
    for (parameters, kind, text) in [
        ("sslmode=require", ErrorKind::Disconnected, "`tls_verify=none`"),
        ("sslrootcert=system", ErrorKind::Disconnected, "UnknownIssuer"),
        ("sslmode=verify-full&sslrootcert=~/ca.pem", ErrorKind::Disconnected, "not valid for name"),
        ("sslmode=disable", ErrorKind::Unauthorized, "pg_hba.conf"),
        ("sslrootcert=~/missing", ErrorKind::Invalid, "/missing"),
    ] {
        assert_refused(&over_tls(parameters), kind, text).await;
    }

    let in_plain = |parameters| server.url("in_plain:secret", parameters);
    assert_opens(&in_plain("")).await;
    assert_refused(&in_plain("sslmode=no-verify"), ErrorKind::Unauthorized, "pg_hba.conf").await;
    assert_refused(&in_plain("sslrootcert=~/ca.pem"), ErrorKind::Disconnected, "not valid for name").await;
    assert_refused(&in_plain("channel_binding=require"), ErrorKind::Unauthorized, "channel binding").await;

    server.set("ssl_max_protocol_version", "TLSv1.2").await;
    assert_opens(&in_plain("ssl_min_protocol_version=TLSv1.3")).await;
    assert_refused(&over_tls("ssl_min_protocol_version=TLSv1.3"), ErrorKind::Disconnected, "ProtocolVersion")
        .await;
}

#[tokio::test]
async fn a_certificate_from_openssl_can_be_pinned() {
    let server = Secured::start().await;
    let arguments = "req -new -x509 -days 365 -nodes -text -out own.crt -keyout own.key -subj /CN=database";
    let created = Command::new("openssl").args(arguments.split(' ')).current_dir(&server.folder).output();
    assert!(created.unwrap().status.success());
    let read = |name| fs::read_to_string(format!("{}/{name}", server.folder)).unwrap();
    server.present("own.crt", &Identity { certificate: read("own.crt"), key: read("own.key") }).await;
    for mode in ["prefer", "require", "verify-ca", "verify-full"] {
        let url = |file| server.url("over_tls:secret", &format!("sslmode={mode}&sslrootcert=~/{file}"));
        assert_opens(&url("own.crt")).await;
        assert_refused(&url("ca.pem"), ErrorKind::Disconnected, "`tls_verify=none`").await;
    }

    let config: Config = server.url("over_tls:secret", "sslmode=require").parse().unwrap();
    assert_fails(Postgres::new(config).connect().await, ErrorKind::Disconnected, "certificate");
}

#[tokio::test]
async fn passwords_and_client_certificates_are_checked() {
    let server = Secured::start().await;
    let identity = server.authority.client("by_certificate");
    server.write("crt", &identity.certificate);
    server.write("key", &identity.key);
    for files in
        ["sslcert=~/crt&sslkey=~/key", "tls_certificate_file=~/crt&tls_key_file=~/key&tls_verify=none"]
    {
        assert_opens(&server.url("by_certificate", files)).await;
    }
    assert_refused(&server.url("by_certificate", ""), ErrorKind::Unauthorized, "`sslcert`").await;
    assert_refused(&server.url("over_tls", ""), ErrorKind::Unauthorized, "password missing").await;
    assert_refused(&server.url("over_tls:wrong", ""), ErrorKind::Unauthorized, "refused the password").await;
    // The default name of the database is that of the user.
    assert_refused(&server.url("over_tls:secret", "dbname="), ErrorKind::NotFound, "database").await;

    server.run("ALTER ROLE over_tls PASSWORD '1#a/b?c'").await;
    assert_opens(&server.url("over_tls:1%23a%2Fb%3Fc", "")).await;
    Postgres::from_url(&server.url("over_tls:1%23a%2Fb%3Fc", "")).unwrap().connect().await.unwrap();
}

#[tokio::test]
async fn consuming_continues_with_a_changed_password() {
    let (server, vault) = (Secured::start().await, Arc::new(Mutex::new("")));
    let store = |password| {
        *vault.lock().unwrap() = password;
        server.write("password", &format!("{password}\n"));
        server.write("pgpass", &format!("*:*:*:*:{password}"));
    };
    let connector = |parameters| Connector::new(Settings::new(server.url("over_tls", parameters)));
    let shared = Arc::clone(&vault);
    let credentials = move || std::future::ready(Ok(Credentials::new(*shared.lock().unwrap())));
    store("secret");
    for (connector, next) in [
        (connector("").credentials(credentials), "second"),
        (connector("password_file=~/password"), "third"),
        (connector("passfile=~/pgpass"), "fourth"),
    ] {
        let broker = connector.connect().await.unwrap();
        let source = broker.source("orders").await.unwrap();
        server.run(&format!("ALTER ROLE over_tls PASSWORD '{next}'")).await;
        end_sessions(&server.client, "usename", "over_tls").await;
        let refused = until_some("the old password is refused", async || {
            source.receive().await.err().filter(|error| error.kind() == ErrorKind::Unauthorized)
        });
        assert!(refused.await.is_transient(), "a consumer would end");

        store(next);
        broker.publish("orders", next).await.unwrap();
        let delivery = until_some("the message arrives", async || source.receive().await.ok()).await;
        source.ack(delivery.receipt).await.unwrap();
        broker.close().await.unwrap();
    }
}

#[tokio::test]
async fn a_slow_commit_is_cancelled_over_tls_and_over_a_socket() {
    let server = Secured::start().await;
    let slow =
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(600); END';
        CREATE CONSTRAINT TRIGGER slow AFTER INSERT ON windlass.messages INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION slow()";
    server.run(slow).await;
    for url in [server.url("over_tls:secret", ""), server.url("by_socket:secret", "host=~")] {
        let broker = windlass::open(&format!("{url}&publish_timeout_ms=2000")).await.unwrap();
        assert_fails(broker.publish("orders", "a").await, ErrorKind::Unconfirmed, "publish");
        let sleeps = "SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
        until("no session sleeps", async || server.client.query(sleeps, &[]).await.unwrap().is_empty()).await;
    }
}

#[tokio::test]
async fn settings_in_the_form_of_sqlx_reach_the_server() {
    let url = crate::new_database("brackets").await.1;
    let check = r"ALTER TABLE windlass.messages ADD CHECK (
        concat_ws('|', current_setting('search_path'), current_setting('a.b'), current_setting('a.c')) = 'x, y|1|\'
    )";
    crate::migrate(&url).await.batch_execute(check).await.unwrap();
    let settings = "options[search_path]=x,%20y&options=-c%20a.b%3D1&options%5Ba.c%5D=%5C";
    let broker = windlass::open(&format!("{url}?{settings}")).await.unwrap();
    broker.publish("orders", "a").await.unwrap();
}
