//! Python's pika as the other program. `PIKA_PYTHON` has the command that runs Python with it.

use tokio::process::Command;

use super::wait::bounded;

/// Connects with confirms, runs the code of the test, and closes.
const PROGRAM: &str = r#"
import gzip, json, sys, textwrap, zlib
from compression import zstd
import pika

connection = pika.BlockingConnection(pika.URLParameters(sys.argv[1]))
channel = connection.channel()
channel.confirm_delivery()

def publish(key, body, exchange="", **properties):
    channel.basic_publish(exchange, key, body, pika.BasicProperties(**properties), mandatory=True)

exec(textwrap.dedent(sys.argv[2]))
connection.close()
"#;

/// Runs Python code on the broker at `uri`, and returns what it has printed. The code may be indented.
///
/// It can use `channel`, the modules `gzip`, `json`, `pika`, `zlib` and `zstd`, and
/// `publish(queue_or_key, body, exchange="", **properties)`, which waits for the confirm. The properties are those of
/// `pika.BasicProperties`, such as `type="order.created"`.
pub async fn pika(uri: &str, code: &str) -> String {
    let python = std::env::var("PIKA_PYTHON")
        .expect("PIKA_PYTHON is not set; run `export PIKA_PYTHON=$(tests/servers/pika)`");
    let ended = Command::new(python).args(["-c", PROGRAM, uri, code]).kill_on_drop(true).output();
    let ended = bounded("Python ends", ended).await.unwrap();
    assert!(ended.status.success(), "{}\n{code}", String::from_utf8_lossy(&ended.stderr));
    String::from_utf8(ended.stdout).unwrap()
}
