//! Signals end a command, also while it waits for a person or a pipe.

use tokio::io::{AsyncRead, AsyncReadExt};

use crate::program::{finish, terminate};
use crate::sites::{Site, numbered};
use crate::support::{bounded, until};

/// Reads until the text has appeared.
async fn wait_for(pipe: &mut (impl AsyncRead + Unpin), text: &str) {
    let mut read = Vec::new();
    while !read.ends_with(text.as_bytes()) {
        read.push(bounded(text, pipe.read_u8()).await.unwrap());
    }
}

#[tokio::test]
async fn a_signal_at_the_question_deletes_nothing() {
    let site = Site::redis().await;
    site.fail("orders", numbered(3), |_| "test".into()).await;
    let mut child = site.program.start("dlq purge orders --all");
    let _open = child.stdin.take();
    wait_for(child.stderr.as_mut().unwrap(), "[y/N]").await;
    terminate(&child);
    finish(child).await.expect(4, &["nothing deleted"]);
    site.expect_counts("orders", 0, 3).await;
}

#[tokio::test]
async fn a_second_signal_ends_an_export_whose_output_is_not_read() {
    let site = Site::redis().await;
    site.fill("orders.dlq", [vec![b'x'; 4 << 20].into()]).await;
    let mut child = site.program.start("dlq export orders");
    wait_for(child.stdout.as_mut().unwrap(), "xxx").await;
    terminate(&child);
    wait_for(child.stderr.as_mut().unwrap(), "a second Ctrl-C").await;
    until("the program ends", || {
        terminate(&child);
        std::future::ready(child.try_wait().unwrap().is_some())
    })
    .await;
    assert_eq!(child.wait().await.unwrap().code(), Some(4));
}
