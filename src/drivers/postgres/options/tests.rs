//! Tests that read settings, and open no connection.

use std::collections::HashSet;

use tokio_postgres::config::SslMode;

use super::{Config, Credentials, Endpoint, Options, Result, url_of};
use crate::drivers::postgres::Postgres;
use crate::network::connection::Settings;
use crate::testing::defaults_page::{assert_row, time};

fn read(url: &str, variables: &str) -> Result<Options> {
    let variable = |name: &str| {
        variables.split(' ').find_map(|pair| Some(pair.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
    };
    Options::read(Endpoint::new(Settings::new(format!("postgres://{url}")))?, &Config::new(), &variable)
}

fn hosts(url: &str, variables: &str) -> String {
    read(url, variables).unwrap().addresses().iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
}

#[test]
fn parameters_override_the_address_which_overrides_variables() {
    for (url, expected) in [
        ("", "x:9 y:9"),
        ("a", "a:9"),
        (":1", "x:1 y:1"),
        ("a:1,[::1]", "a:1 [::1]:5432"),
        ("a:1?host=/cloudsql/p:r:i", "[/cloudsql/p:r:i]:1"),
        ("a:1?host=b", "a:1 b:1"),
        ("a,b:1?host=c&port=2", "a:5432 b:1 c:2"),
        (":1?host=b", "b:1"),
        ("a:1?port=2", "a:2"),
        ("u@a", "a:5432"),
        ("?host=a,b&port=1,2", "a:1 b:2"),
        ("?host=a:1&host=b", "a:1 b:9"),
        ("a,b?hostaddr=127.0.0.2,&port=", "127.0.0.2:5432 b:5432"),
    ] {
        assert_eq!(hosts(url, "PGHOST=x,y PGPORT=9 PGLOADBALANCEHOSTS=disable"), expected, "{url}");
    }
}

#[test]
fn a_variable_changes_the_database_and_turns_off_encryption_only_for_a_partial_url() {
    for (url, database, mode) in [
        ("a", Some("other"), SslMode::Disable),
        ("a?sslrootcert=ca.pem", Some("other"), SslMode::Prefer),
        ("u@a", None, SslMode::Prefer),
    ] {
        let Options { config, security, .. } = read(url, "PGDATABASE=other PGSSLMODE=disable").unwrap();
        assert_eq!((config.get_dbname(), security.tries(false).0), (database, mode), "{url}");
    }
}

#[test]
fn hosts_have_a_random_order_by_default() {
    assert_eq!((0..100).map(|_| hosts("a,b", "")).collect::<HashSet<_>>().len(), 2);
}

#[test]
fn a_protection_that_cannot_be_kept_is_refused_with_the_fix() {
    for (parameters, variables, text) in [
        ("gssencmode=require", "", "`sslmode=verify-full`"),
        ("", "PGGSSENCMODE=require", "variable PGGSSENCMODE"),
        ("sslmode=verify-full&sslcrl=a", "", "revocation"),
        ("sslmode=require", "PGSSLCRLDIR=a", "revocation"),
        ("require_auth=scram-sha-256", "", "`channel_binding=require`"),
        ("require_auth=!scram-sha-256&channel_binding=require", "", "require_auth"),
        ("host=/a&requirepeer=postgres", "", "directory"),
        ("sslcertmode=require", "", "pg_hba.conf"),
        ("sslrootcert=system&sslmode=prefer", "", "requires `sslmode=verify-full`"),
        ("sslcert=a", "", "`sslrootcert`"),
        ("sslidentity=a", "", "`sslkey`"),
        ("sslfactory=own", "", "unknown"),
        ("ssl_max_protocol_version=TLSv1.1", "", "`TLSv1.2`"),
        ("sslmod=require", "", "`sslmod`"),
        ("", "PGSSLMODE=required", "variable PGSSLMODE"),
        ("port=1,2", "", "each host"),
    ] {
        let error = read(&format!("a?{parameters}"), variables).err().unwrap().to_string();
        assert!(error.contains(text), "{error}");
    }
}

#[test]
fn parameters_of_other_clients_do_not_weaken_sslmode() {
    for other in ["ssl=false", "ssl=no-verify", "sslaccept=accept_invalid_certs", "requiressl=0"] {
        for url in [format!("a?sslmode=verify-full&{other}"), format!("a?{other}&sslmode=verify-full")] {
            let security = read(&url, "").unwrap().security;
            assert!(
                security.checks_certificate() && security.tries(false) == (SslMode::Require, None),
                "{url}"
            );
        }
    }
}

#[test]
fn a_url_and_a_configuration_keep_each_setting_of_the_client() {
    let url = "u:p%40@h:1/d?options=endpoint%3Da&application_name=b&sslmode=require&sslnegotiation=direct\
        &connect_timeout=3&tcp_user_timeout=4&keepalives=0&keepalives_idle=5&keepalives_interval=6\
        &keepalives_retries=7&target_session_attrs=read-only&channel_binding=require&load_balance_hosts=random";
    let expected: Config = format!("postgres://{url}").parse().unwrap();
    let endpoint = Endpoint { url: url_of(&expected), ..Endpoint::default() };
    for options in [read(url, ""), Options::read(endpoint, &expected, &|_| None)].map(Result::unwrap) {
        let url = options.endpoint.url.clone();
        let login = Credentials { user: url.user, password: url.password };
        let mut config = options.config_for(&options.addresses()[0], &login).unwrap();
        assert_eq!(*config.ssl_mode(options.security.tries(false).0), expected);
    }
}

#[test]
fn no_output_has_the_password() {
    for rest in ["secret@h", "secret@h:port/d", "secret@h?a=b", "a@secret?secret=b@h", "a@secret/secret@h"] {
        let text = format!("{:?}", Postgres::from_url(&format!("postgres://u:{rest}")));
        assert!(!text.contains("secret"), "{text}");
    }
}

#[test]
fn the_manual_has_the_defaults() {
    let options = read("host", "").unwrap();
    assert_row(&["PostgreSQL", "`connect_timeout`", &time(*options.config.get_connect_timeout().unwrap())]);
    assert_row(&["PostgreSQL", "`keepalives_idle`", &time(options.config.get_keepalives_idle())]);
    assert_row(&["PostgreSQL", "`source_connections`", &options.source_connections.to_string()]);
}
