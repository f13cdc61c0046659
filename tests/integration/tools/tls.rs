//! The usual mistakes with TLS in a first deploy: an image without CA certificates, and the wrong scheme.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_util::task::AbortOnDropHandle;

use crate::program::Program;
use crate::support::{Authority, scratch_folder};

/// The exchange before the TLS handshake: the number of bytes that the client sends, and the reply.
type Prelude = (usize, &'static str);

const NO_PRELUDE: Prelude = (0, "");
const POSTGRES: Prelude = (8, "S");
const NATS: Prelude =
    (0, "INFO {\"version\":\"2.12.0\",\"headers\":true,\"max_payload\":1024,\"tls_required\":true}\r\n");

/// Starts a server that only shows a certificate of an unknown CA. Returns its port.
async fn serve(prelude: Prelude) -> (u16, AbortOnDropHandle<()>) {
    let acceptor = Authority::new("a public CA").acceptor(None);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let task = tokio::spawn(async move {
        let mut handshakes = JoinSet::new();
        loop {
            let (client, _) = listener.accept().await.unwrap();
            handshakes.spawn(shake_hands(client, prelude, acceptor.clone()));
        }
    });
    (port, AbortOnDropHandle::new(task))
}

async fn shake_hands(
    mut client: TcpStream,
    (bytes, reply): Prelude,
    acceptor: TlsAcceptor,
) -> std::io::Result<()> {
    client.read_exact(&mut vec![0; bytes]).await?;
    client.write_all(reply.as_bytes()).await?;
    acceptor.accept(client).await.map(drop)
}

fn with_trust_store(url: &str, file: &str) -> Program {
    Program::new(url).with("SSL_CERT_FILE", file).with("SSL_CERT_DIR", "/nonexistent")
}

#[tokio::test]
async fn an_empty_trust_store_is_named_with_its_package() {
    let other_ca = scratch_folder().join(format!("other-ca-{}.pem", std::process::id()));
    std::fs::write(&other_ca, Authority::new("another CA").certificate()).unwrap();
    for (url, prelude) in [
        ("amqps://HOST", NO_PRELUDE),
        ("amqps10://HOST", NO_PRELUDE),
        ("postgres://user@HOST/shop?sslmode=require", POSTGRES),
        ("rediss://HOST", NO_PRELUDE),
        ("bullmq://HOST?tls=true", NO_PRELUDE),
        ("tls://HOST", NATS),
        ("kafka://HOST?tls=true&group=billing", NO_PRELUDE),
        ("sqs://key:secret@eu-central-1?endpoint=https://HOST", NO_PRELUDE),
    ] {
        let (port, _server) = serve(prelude).await;
        let url = url.replace("HOST", &format!("127.0.0.1:{port}"));
        let ran = with_trust_store(&url, "/dev/null").run("status orders").await;
        assert!(
            ran.code != 0 && ran.notes.contains("install the package `ca-certificates`"),
            "{url}: {ran:?}"
        );
        assert!(!ran.notes.contains("tls_verify=none"), "{url}: {ran:?}");

        let ran = with_trust_store(&url, other_ca.to_str().unwrap()).run("status orders").await;
        assert!(ran.notes.contains("set `tls_ca_file`") && !ran.notes.contains("is empty"), "{url}: {ran:?}");
    }
    std::fs::remove_file(other_ca).unwrap();
}

#[tokio::test]
async fn amqp_on_an_encrypted_port_names_amqps() {
    let (port, _server) = serve(NO_PRELUDE).await;
    let error =
        windlass::open(&format!("amqp://127.0.0.1:{port}?startup_timeout_ms=10000")).await.unwrap_err();
    assert!(error.to_string().contains("use `amqps://`"), "{error:?}");
}
