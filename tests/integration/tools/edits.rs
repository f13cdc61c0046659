//! An edit changes only what the user has changed, and its confirmation shows that.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::Method;
use windlass::Message;
use windlass::source::Cause;

use crate::dashboard::{letter, shop};
use crate::pages::link;
use crate::sites::Site;
use crate::web::Web;

#[tokio::test]
async fn a_form_keeps_each_byte_that_the_user_has_not_changed() {
    for body in [
        "item,price\r\nlamp,12\u{a0}000\r\n",
        "mixed\r\nlamp\nand\ralone\r\r\n",
        "\nlamp\t\0\u{202e} ⟨U+0041⟩ ⟨U+ ⟨",
        "{\r\n  \"item\": \"lamp\u{a0}\u{200b}\\u200b\"\r\n}",
    ] {
        let (dashboard, orders, memory) = shop();
        memory.queue("orders.dlq").publish(letter("c", "terminal", "").with_body(body));
        let web = Web::serve(dashboard).await;
        let form = web.get("edit?name=orders&id=c").await;
        let text = form.split_once("spellcheck=\"false\">\n").unwrap().1.split_once("</textarea>").unwrap().0;
        assert!(!text.contains(['\r', '\0', '\u{202e}']), "{text:?}");
        let sent = text.replace("&#34;", "\"").replace('\n', "\r\n").replace("lamp", "desk");
        let sent = utf8_percent_encode(&sent, NON_ALPHANUMERIC);
        web.confirm(&web.plan(&format!("plan-edit?name=orders&id=c body={sent}")).await).await;
        assert_eq!(orders.messages()[0].body(), &body.replace("lamp", "desk"));
    }
}

#[tokio::test]
async fn an_unchanged_body_keeps_its_charset_and_a_mistyped_header_is_reported() {
    let (dashboard, orders, memory) = shop();
    let (body, label) = (&b"gr\xf6\xdfe"[..], "text/plain; charset=iso-8859-1");
    let old =
        letter("c", "terminal", "").with_body(body).with_content_type(label).with_header("coupon", "old");
    memory.queue("orders.dlq").publish(old);
    let web = Web::serve(dashboard).await;
    let path = "plan-edit?name=orders&id=c body=gr%C3%B6%C3%9Fe&remove_header=";
    let refused = web.send(Method::POST, &format!("{path}cupon"), &[]).await.text().await.unwrap();
    assert!(refused.contains("does not have the header") && refused.contains("größe"), "{refused}");
    web.confirm(&web.plan(&format!("{path}coupon+")).await).await;
    let sent = &orders.messages()[0];
    assert_eq!(
        (&sent.body()[..], sent.content_type(), sent.headers().get("coupon")),
        (body, Some(label), None)
    );
}

#[tokio::test]
async fn a_waiting_message_can_be_read_whole_and_a_form_says_why_it_lacks_a_body() {
    let (dashboard, orders, memory) = shop();
    let headers = (0..60).fold(Message::new("x".repeat(300_000) + "end"), |message, number| {
        message.with_header(format!("h{number:02}"), "value")
    });
    orders.publish(headers.clone());
    memory.queue("orders.dlq").publish(headers.with_id("large"));
    memory.queue("orders.dlq").publish(Message::new(&b"\xff"[..]).with_id("binary"));
    let web = Web::serve(dashboard).await;
    let cut = web.get("message?name=orders").await;
    let whole = web.get(&link(&cut, "message?")).await;
    for text in ["xend", "h59"] {
        assert!(!cut.contains(text) && whole.contains(text) && !whole.contains("truncated"), "{text}");
    }
    for id in ["large", "binary"] {
        let form = web.get(&format!("edit?name=orders&id={id}")).await;
        assert_eq!((form.contains("too large"), form.contains("is binary")), (id == "large", id == "binary"));
    }
}

#[tokio::test]
async fn the_cli_shows_changed_headers_and_keeps_the_body() {
    let (site, body) = (Site::sqlite().await, "item,price\r\nlamp,12\u{a0}000");
    let message =
        |id| Message::new(body).with_id(id).with_header("tenant", "acme").with_header("coupon", "old");
    site.fail("orders", vec![message("a"), message("b")], |_| Cause::new("terminal")).await;
    let edit = "dlq edit orders --id a --set-header tenant_=_initech --remove-header coupon_";
    site.program.feed(edit, "y\n").await.expect(
        0,
        &[
            "the body stays as it is",
            r#""tenant" will be changed to "initech""#,
            r#""coupon" will be removed"#,
        ],
    );
    // This editor ends the last line.
    let editor = site
        .program
        .clone()
        .with("EDITOR", r"printf '\r\n' >>")
        .with("PATH", &std::env::var("PATH").unwrap());
    editor.feed("dlq edit orders --id b", "y\n").await.expect(0, &["the body stays as it is"]);

    let sent = site.broker.browse("orders", 9).await.unwrap();
    assert_eq!([sent[0].body(), sent[1].body()], [body; 2]);
    assert_eq!(["tenant", "coupon"].map(|name| sent[0].headers().get(name)), [Some(&"initech".into()), None]);
}
