//! The addresses and connection strings that hosting providers hand out for other clients.

use std::error::Error as _;

use windlass::connection::Settings;
use windlass::{Connector, Error, ErrorKind};

const EVENT_HUBS: &str = "Endpoint=sb://shop.servicebus.windows.net/;SharedAccessKeyName=r00t;SharedAccessKey=s3cr3t/s3cr3t+s3cr3t=";
const AZURE_REDIS: &str =
    "shop.redis.cache.windows.net:6380,password=s3cr3t/s3cr3t=,ssl=True,abortConnect=False";

/// Returns the text of the error, and checks that no form of it has the login.
async fn refusal(mut settings: Settings) -> String {
    // This is invalid, so a text that passes for a URL causes no connection.
    settings.publish_timeout_ms = Some(0);
    let connector = Connector::new(settings);
    let described = format!("{connector:?}");
    let error = connector.connect().await.unwrap_err();
    assert_no_login(&described);
    assert_hides_login(&error);
    error.to_string()
}

fn assert_hides_login(error: &Error) {
    assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    assert_no_login(&format!("{error} {error:#} {error:?} {error:#?}"));
    for cause in std::iter::successors(error.source(), |cause| (*cause).source()) {
        assert_no_login(&format!("{cause} {cause:?}"));
    }
}

fn assert_no_login(text: &str) {
    assert!(!text.contains("s3cr3t") && !text.contains("r00t"), "{text}");
}

#[tokio::test]
async fn the_error_shows_the_url_to_write_without_the_login() {
    let sqs = "`sqs://region`";
    let kafka_tls = "`kafka://host-1:port,host-2:port?tls=true&group=name`";
    let kafka_plain = "`kafka://host-1:port,host-2:port?group=name`";
    let kafka_sasl = "`kafka://user:password@host-1:port,host-2:port?tls=true&group=name`";
    let event_hubs = "`kafka://$ConnectionString@host:9093?tls=true&group=name`";
    let redis = "`rediss://:password@host:port`";
    let postgres = "`postgres://user:password@host:port/database?sslmode=require`";
    let address = "must start with the broker's scheme";
    for (text, form) in [
        ("https://sqs.us-east-1.amazonaws.com/123456789012/orders", sqs),
        ("http://r00t:s3cr3t@localhost:4566/000000000000/orders.fifo", sqs),
        ("arn:aws:sqs:us-east-1:123456789012:orders", sqs),
        ("SASL_SSL://host", kafka_sasl),
        ("SASL_SSL://r00t:s3cr3t@one:9092,SASL_SSL://two:9092", kafka_sasl),
        ("SSL://host:9093", kafka_tls),
        ("PLAINTEXT://host:9092", kafka_plain),
        ("kafka+ssl://host", kafka_tls),
        ("kafka+ssl://one:9096,kafka+ssl://two:9096", kafka_tls),
        ("kafka://one:9092,kafka://two:9092", kafka_plain),
        ("host:9092", address),
        (" one:9092, two:9092\n", address),
        ("10.0.0.1:6379", address),
        ("[::1]:5672", address),
        ("kafka:9092", address),
        ("redis:6379", address),
        (EVENT_HUBS, event_hubs),
        (&format!("{EVENT_HUBS};EntityPath=orders"), "Service Bus is not supported"),
        ("SharedAccessKey=s3cr3t;Endpoint=sb://localhost;SharedAccessKeyName=r00t", event_hubs),
        (AZURE_REDIS, redis),
        (&format!("rediss://{AZURE_REDIS}"), redis),
        ("redis:6379,password=s3cr3t", redis),
        ("cache,user=r00t,password=s3cr3t@:s3cr3t", redis),
        ("Server=db;Database=shop;Port=5432;User Id=r00t;Password=s3cr3t;Ssl Mode=Require;", postgres),
        ("User ID=r00t; Password=s3cr3t,a=b:s3cr3t; Host=one,two", postgres),
        ("host=db port=5432 dbname=shop user=r00t password=s3cr3t sslmode=require", postgres),
        ("jdbc:postgresql://db/shop?user=r00t&password=s3cr3t", "start it with `postgres://`"),
        ("postgresql+psycopg2://r00t:s3cr3t@db/shop", "start it with `postgres://`"),
        ("password='s3cr3t://s3cr3t' host=db", postgres),
    ] {
        let error = refusal(Settings::new(text)).await;
        assert!(error.contains(form), "{text}: {error}");
    }
}

#[tokio::test]
async fn any_other_text_gets_the_list_of_schemes() {
    for text in
        ["", "s3cr3t", "r00t:s3cr3t", "https://host/orders", "ftp://r00t:s3cr3t@host:21", "arn:aws:sns:a:1:b"]
    {
        let error = refusal(Settings::new(text)).await;
        assert!(error.contains("unknown URL scheme; use `memory:`"), "{text}: {error}");
    }
}

#[tokio::test]
async fn a_url_with_commas_and_pairs_reaches_its_driver() {
    for text in [
        "redis://r00t:1,password=s3cr3t@host",
        "redis://one:1,two:2?password=s3cr3t,a=b",
        "redis://one,two/0?ssl=true",
        "redis:host:6379",
        "kafka://one:1,two:2?sasl.oauthbearer.extensions=a=b,c=d",
        "nats://one:4222,nats://two:4222",
        "postgres://?host=one,two&port=1",
        "sqlite:2027",
    ] {
        let error = refusal(Settings::new(text)).await;
        assert!(!error.contains("unknown URL") && !error.contains("malformed URL"), "{text}: {error}");
    }
}

#[tokio::test]
async fn a_connection_string_in_the_setting_for_the_host_is_refused() {
    let mut settings = Settings::new("memory:");
    settings.host = Some("cache:6380,password=s3cr3t,ssl=True".into());
    assert!(refusal(settings).await.contains("`host` contains a connection string"));
}

#[cfg(all(feature = "postgres", feature = "rabbitmq", feature = "redis"))]
#[tokio::test]
async fn the_builders_of_the_brokers_hide_the_login_of_a_connection_string() {
    for text in [EVENT_HUBS, AZURE_REDIS, "Server=db;User Id=r00t;Password=s3cr3t:s3cr3t;"] {
        assert_hides_login(&windlass::postgres::Postgres::from_url(text).unwrap_err());
        assert_hides_login(&windlass::rabbitmq::Config::from_uri(text).unwrap_err());
        assert_hides_login(&windlass::redis::Redis::new(text).connect().await.unwrap_err());
    }
}
