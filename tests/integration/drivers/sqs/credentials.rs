//! Credentials from the environment. A local server plays the services of AWS that issue them.

use std::path::Path;

use axum::Router;
use axum::routing::{get, post, put};

use crate::gateway::{Gateway, Rule};
use crate::support::child::{Child, arguments, send};
use crate::support::serve;
use crate::{broker, shared_server};

const ROLE: &str = r#"{"Code": "Success", "AccessKeyId": "a", "SecretAccessKey": "b", "Token": "c",
    "Expiration": "2100-01-01T00:00:00Z"}"#;

const SSO_ROLE: &str = r#"{"roleCredentials": {"accessKeyId": "a", "secretAccessKey": "b", "sessionToken": "c",
    "expiration": 4102444800000}}"#;

const STS_ROLE: &str = "<AssumeRoleWithWebIdentityResponse xmlns=\"https://sts.amazonaws.com/doc/2011-06-15/\">\
    <AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>a</AccessKeyId><SecretAccessKey>b</SecretAccessKey>\
    <SessionToken>c</SessionToken><Expiration>2100-01-01T00:00:00Z</Expiration></Credentials>\
    <AssumedRoleUser><AssumedRoleId>r:s</AssumedRoleId><Arn>arn:aws:sts::000000000000:assumed-role/r/s</Arn>\
    </AssumedRoleUser></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>";

const PROFILE: &str = "[default]\nsso_session = work\nsso_account_id = 000000000000\nsso_role_name = r\n\
    [sso-session work]\nsso_region = us-east-1\nsso_start_url = https://work.awsapps.com/start\n";

const SSO_TOKEN: &str = r#"{"accessToken": "t", "expiresAt": "2100-01-01T00:00:00Z", "region": "us-east-1",
    "startUrl": "https://work.awsapps.com/start"}"#;

/// The SHA-1 of `work`.
const SSO_TOKEN_FILE: &str = ".aws/sso/cache/e274eeff768c6396088ec6eb091f4bf4d47ab1e0.json";

/// Starts the local server. Returns its URL.
async fn issuer() -> String {
    let roles = "/latest/meta-data/iam/security-credentials/";
    let routes = Router::new()
        .route("/latest/api/token", put(async || ([("x-aws-ec2-metadata-token-ttl-seconds", "21600")], "t")))
        .route(roles, get(async || "r"))
        .route(&format!("{roles}r"), get(async || ROLE))
        .route("/container", get(async || ([("content-type", "application/json")], ROLE)))
        .route("/federation/credentials", get(async || ([("content-type", "application/json")], SSO_ROLE)))
        .route("/", post(async || ([("content-type", "text/xml")], STS_ROLE)));
    serve(routes).await
}

fn write(home: &Path, file: &str, text: &str) {
    let file = home.join(file);
    std::fs::create_dir_all(file.parent().unwrap()).unwrap();
    std::fs::write(file, text).unwrap();
}

#[tokio::test]
#[ignore = "started by the next test"]
async fn child_that_publishes() {
    let broker = windlass::open(&arguments()[0]).await.unwrap();
    broker.create_queue("credentials").await.unwrap();
    broker.publish("credentials", "{}").await.unwrap();
    send("published");
}

#[tokio::test]
async fn every_source_of_aws_credentials_works() {
    let (port, issuer) = (shared_server().await, issuer().await);
    let home = std::env::temp_dir().join(format!("windlass-home-{}", std::process::id()));
    write(&home, "token", "t");
    write(&home, "profile/.aws/config", PROFILE);
    write(&home, &format!("profile/{SSO_TOKEN_FILE}"), SSO_TOKEN);
    let proxy = format!("http://127.0.0.1:{}", Gateway::start(|_| Rule::Pass).await.port);
    let container = format!("{issuer}/container");
    let (token, profile) = (home.join("token"), home.join("profile"));
    let text = |path: &Path| path.to_str().unwrap().to_owned();
    let environments: [&[(&str, String)]; 5] = [
        &[("AWS_ACCESS_KEY_ID", "a".into()), ("AWS_SECRET_ACCESS_KEY", "b".into())],
        &[
            ("AWS_EC2_METADATA_SERVICE_ENDPOINT", issuer.clone()),
            ("AWS_EC2_METADATA_DISABLED", "false".into()),
        ],
        // This proxy has no credentials, and must not be asked for them.
        &[("AWS_CONTAINER_CREDENTIALS_FULL_URI", container), ("HTTP_PROXY", proxy)],
        &[
            ("AWS_WEB_IDENTITY_TOKEN_FILE", text(&token)),
            ("AWS_ROLE_ARN", "arn:aws:iam::000000000000:role/r".into()),
            ("AWS_ENDPOINT_URL_STS", issuer.clone()),
        ],
        &[("HOME", text(&profile)), ("AWS_ENDPOINT_URL_SSO", issuer.clone())],
    ];
    for (number, environment) in environments.iter().enumerate() {
        let url = format!("sqs://us-east-1?endpoint=http://127.0.0.1:{port}");
        let mut child = Child::start_with("credentials::child_that_publishes", &[&url], |command| {
            command.env_clear().env("HOME", &home).env("AWS_EC2_METADATA_DISABLED", "true");
            command.envs(environment.iter().map(|(name, value)| (name, value)));
        });
        assert_eq!(child.receive().await.as_deref(), Some("published"), "{environment:?}");
        let stats = broker(port).stats("credentials").await.unwrap();
        assert_eq!(stats.ready, number as u64 + 1);
    }
    std::fs::remove_dir_all(home).unwrap();
}
