//! A file with a password, a token, a certificate or a key has a size limit.

use std::fs;

use crate::program::Program;
use crate::sites::Site;
use crate::support::sqlite::File;

#[tokio::test(flavor = "multi_thread")]
async fn an_endless_file_is_refused() {
    // Each broker refuses the file before it connects, so one server is enough.
    let site = Site::redis().await;
    let port = site.server.as_ref().unwrap().port();
    for url in [
        "redis://HOST?password_file=/dev/zero",
        "amqp://guest@HOST?password_file=/dev/zero",
        "postgres://postgres@HOST/postgres?password_file=/dev/zero",
        "rediss://HOST?tls_ca_file=/dev/zero",
        "nats://HOST?creds=/dev/zero",
    ] {
        let program = Program::new(&url.replace("HOST", &format!("127.0.0.1:{port}")));
        program.run("status orders").await.expect(2, &["exceeds the limit of 4 MiB"]);
    }
    for command in [
        "create --topology /dev/zero".to_owned(),
        format!("dlq list orders --registry-url http://127.0.0.1:{port} --registry-ca-file /dev/zero"),
    ] {
        site.program.run(&command).await.expect(2, &["exceeds the limit of 4 MiB"]);
    }

    let folder = File::new();
    let file = folder.folder().join("password");
    let url = format!("redis://default@127.0.0.1:{port}");
    let program = Program::new(&url).with("WINDLASS_PASSWORD_FILE", file.to_str().unwrap());
    fs::write(&file, format!("secret{}", "\n".repeat((4 << 20) - 6))).unwrap();
    program.run("create orders").await.expect(0, &[]);
}
