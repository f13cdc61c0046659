//! Who may use the dashboard.

use axum::Router;
use reqwest::Method;
use windlass::ErrorKind;

use crate::dashboard::{letter, shop, status};
use crate::program::Program;
use crate::sites::Site;
use crate::support::serve;
use crate::web::{TOKEN, Web};

/// Opens an address with a token. Returns the cookie, and the page to which it leads.
async fn log_in(web: &Web, path: &str) -> (String, String) {
    let response = web.stranger().send(Method::GET, path, &[]).await;
    let [cookie, page] = ["set-cookie", "location"].map(|name| response.headers()[name].to_str().unwrap());
    (cookie.strip_suffix("; HttpOnly; SameSite=Lax").unwrap().into(), page.into())
}

#[tokio::test]
async fn the_cli_makes_a_token_without_which_neither_a_proxy_nor_a_local_user_gets_more_than_metrics() {
    let site = Site::sqlite().await;
    site.broker.create_queue("orders").await.unwrap();
    site.broker.publish("orders.dlq", letter("a", "terminal", "").with_body("4111")).await.unwrap();
    let web = Web::of_program(&site.program, "dashboard").await;
    assert!(web.get("letter?name=orders&id=a").await.contains("4111"));
    assert_ne!(web.token, Web::of_program(&site.program, "dashboard").await.token);

    // With only `proxy_pass`, nginx connects from this machine, names its upstream as the host, and adds no header.
    let nginx = [("host", web.url.split('/').nth(2).unwrap()), ("connection", "close")];
    let (stranger, job) = (web.stranger(), web.plan("plan-purge?name=orders").await);
    for (method, path) in [
        (Method::GET, "overview"),
        (Method::GET, "overview?token="),
        (Method::GET, "letter?name=orders&id=a"),
        (Method::GET, "messages?name=orders"),
        (Method::POST, "plan-purge?name=orders"),
        (Method::POST, &job.replace("job?", "run?")),
    ] {
        assert_eq!(status(&stranger, method, path, &nginx).await, 401, "{path}");
    }
    let metrics = stranger.get("metrics").await;
    assert!(metrics.contains(r#"dead_messages{system="sqlite",queue="orders"} 1"#), "{metrics}");
}

#[tokio::test]
async fn the_token_in_an_address_becomes_a_cookie_that_works_behind_a_proxy_without_tls() {
    let web = Web::serve(shop().0).await;
    let (cookie, page) = log_in(&web, &format!("queue?name=orders&token={TOKEN}")).await;
    assert!(page == "queue?name=orders" && !cookie.contains(TOKEN), "{page} {cookie}");
    let (stranger, cookies) = (web.stranger(), format!("theme=dark; {cookie}; a=b"));
    let form = [("cookie", &*cookies), ("origin", "http://queues.example")];
    assert_eq!(status(&stranger, Method::POST, "plan-purge?name=orders", &form).await, 303);
    let from_other_port = [("cookie", &*cookies), ("sec-fetch-site", "same-site")];
    assert_eq!(status(&stranger, Method::POST, "plan-purge?name=orders", &from_other_port).await, 403);

    for (path, asks) in [("overview", true), ("overview-live", false)] {
        let response = stranger.send(Method::GET, path, &[("cookie", &cookie[..cookie.len() - 1])]).await;
        assert_eq!(response.status(), 401);
        assert_eq!(response.headers().contains_key("www-authenticate"), asks, "{path}");
    }
}

#[tokio::test]
async fn another_site_can_only_link_to_a_page() {
    let web = Web::serve(shop().0).await;
    for (headers, get, post) in [
        (&[][..], 200, 303),
        (&[("origin", web.url.trim_end_matches('/'))], 200, 303),
        (&[("origin", "https://queues.example"), ("sec-fetch-site", "same-origin")], 200, 303),
        (&[("origin", "http://other.example")], 403, 403),
        (&[("origin", "null")], 403, 403),
        (&[("sec-fetch-site", "same-site"), ("sec-fetch-dest", "image")], 403, 403),
        (&[("sec-fetch-site", "cross-site"), ("sec-fetch-dest", "document")], 200, 403),
    ] {
        assert_eq!(status(&web, Method::GET, "queue?name=orders", headers).await, get, "{headers:?}");
        assert_eq!(status(&web, Method::POST, "plan-purge?name=orders", headers).await, post, "{headers:?}");
    }
}

#[tokio::test]
async fn a_token_is_needed_for_each_request_and_allows_any_host() {
    assert!(!format!("{:?}", shop().0.token(TOKEN)).contains(TOKEN));
    let web = Web::serve(shop().0).await.stranger();
    for (login, expected) in [
        ("", 401),
        ("Bearer 0123456789abcde", 401),
        ("Basic MDEyMzQ1Njc4OWFiY2RlZjo=", 401), // the token as the user
        ("Basic YWRhOjAxMjM0NTY3ODlhYmNkZWY=", 200),
        ("Bearer 0123456789abcdef", 200),
    ] {
        for path in ["overview", "overview-live", "queue?name=orders", "letter?name=orders&id=a", "metrics"] {
            let headers = [("authorization", login), ("host", "queues.example")];
            assert_eq!(status(&web, Method::GET, path, &headers).await, expected, "{path} {login}");
        }
    }
}

#[tokio::test]
async fn another_address_than_loopback_needs_a_long_token_which_is_never_printed() {
    let program = Program::new("memory:");
    program.run("dashboard --listen 0.0.0.0:0").await.expect(2, &["set a token", "WINDLASS_DASHBOARD_TOKEN"]);
    let refused =
        program.clone().with("WINDLASS_DASHBOARD_TOKEN", "s3cr3t").run("dashboard --listen 0.0.0.0:0").await;
    refused.expect(2, &["too short"]);
    assert!(!refused.notes.contains("s3cr3t") && !refused.notes.contains("unknown"), "{refused:?}");
    let web = Web::of_program(&program.with("WINDLASS_DASHBOARD_TOKEN", TOKEN), "dashboard").await;
    for path in ["overview", "metrics"] {
        assert_eq!(status(&web, Method::GET, path, &[]).await, 401);
    }
}

#[tokio::test]
async fn a_dashboard_without_a_login_does_not_start() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let served = shop().0.serve(listener, async {}).await;
    for error in [served.unwrap_err(), shop().0.router::<()>().unwrap_err()] {
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().contains("`Dashboard::token`"), "{error}");
    }
}

#[tokio::test]
async fn a_nested_router_works_at_its_path() {
    let service = Router::new()
        .nest("/closed", shop().0.token(TOKEN).router().unwrap())
        .nest("/tools/queues", shop().0.behind_own_login().router().unwrap());
    let web = Web::new(serve(service).await + "/");
    let start = web.send(Method::GET, &format!("closed?token={TOKEN}"), &[]).await;
    assert_eq!(start.headers()["location"], format!("./closed/overview?token={TOKEN}"));
    let (cookie, page) = log_in(&web, &format!("closed/overview?token={TOKEN}")).await;
    assert_eq!(page, "overview");
    assert_eq!(status(&web, Method::GET, "closed/overview", &[("cookie", &cookie)]).await, 200);
    assert_eq!(status(&web, Method::GET, "closed/overview", &[]).await, 401);

    let page = web.get("tools/queues/queue?name=orders").await;
    assert!(!page.contains("=\"/") && !page.contains("//"), "a link is not relative: {page}");
}
