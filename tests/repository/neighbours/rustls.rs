//! A program whose other libraries let rustls choose the provider. `run` builds it with each one.

use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;

/// The first byte of a TLS handshake.
const HANDSHAKE: u8 = 22;

#[tokio::main(flavor = "current_thread")]
async fn main() -> std::io::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("rediss://{}", listener.local_addr()?);
    let first_byte = async { listener.accept().await?.0.read_u8().await };
    tokio::select! {
        byte = first_byte => assert_eq!(byte?, HANDSHAKE),
        opened = windlass::open(&url) => panic!("{opened:?}"),
    }
    // This panics unless rustls has exactly one provider.
    #[allow(deprecated)] // many libraries still call it
    let _ = rustls::ClientConfig::builder();
    Ok(())
}
