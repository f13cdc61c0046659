//! Decides who may use the dashboard, and limits what a browser does with its pages.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::extract::{ConnectInfo, Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use subtle::ConstantTimeEq;

const RESPONSE_HEADERS: [(&str, &str); 4] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
         form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
];

#[derive(Clone)]
pub(super) enum Access {
    Loopback,
    Token(Arc<str>),
    Delegated,
}

pub(super) async fn guard(
    State((access, is_read_only)): State<(Access, bool)>,
    request: Request,
    next: Next,
) -> Response {
    let forbidden = |text| (StatusCode::FORBIDDEN, text).into_response();
    let mut response = match &access {
        _ if is_from_other_site(&request) => {
            forbidden("Cross-site requests are not allowed; open the dashboard directly.")
        }
        Access::Token(token) if !has_token(&request, token) => {
            let challenge = [(header::WWW_AUTHENTICATE, r#"Basic realm="windlass", charset="UTF-8""#)];
            (StatusCode::UNAUTHORIZED, challenge, "Enter the token as the password, with any user name.")
                .into_response()
        }
        _ => match (&access, refuse_remote(&request)) {
            (Access::Loopback, Some(text)) => forbidden(text),
            _ if is_read_only && !request.method().is_safe() => forbidden("This dashboard is read-only."),
            _ => next.run(request).await,
        },
    };
    for (name, value) in RESPONSE_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

fn text<'a>(request: &'a Request, name: &str) -> Option<&'a str> {
    request.headers().get(name).map(|value| value.to_str().unwrap_or_default())
}

fn host(request: &Request) -> Option<&str> {
    text(request, "host").or(request.uri().authority().map(Authority::as_str))
}

/// Returns the reason to refuse a request that may come from another machine.
fn refuse_remote(request: &Request) -> Option<&'static str> {
    let is_loopback = |address: IpAddr| address.to_canonical().is_loopback();
    let Some(ConnectInfo(client)) = request.extensions().get::<ConnectInfo<SocketAddr>>() else {
        return Some(
            "The dashboard cannot determine the client's address; set a token, or serve the router with \
             `into_make_service_with_connect_info::<SocketAddr>()`.",
        );
    };
    let is_forwarded =
        ["forwarded", "x-forwarded-for", "x-real-ip"].iter().any(|name| text(request, name).is_some());
    // Another site can point its own name at this machine.
    let is_local_name =
        host(request).and_then(|host| host.parse::<Authority>().ok()).is_some_and(|authority| {
            let name = authority.host().trim_matches(['[', ']']);
            name.eq_ignore_ascii_case("localhost") || name.parse().is_ok_and(is_loopback)
        });
    (!is_loopback(client.ip()) || is_forwarded || !is_local_name).then_some(
        "Without a token, the dashboard accepts only local requests; open it as `localhost`, or set a token.",
    )
}

fn is_from_other_site(request: &Request) -> bool {
    let is_link = request.method().is_safe() && text(request, "sec-fetch-dest") == Some("document");
    match (text(request, "sec-fetch-site"), text(request, "origin")) {
        // The browser knows better than `Host`, which a proxy may have replaced.
        (Some("same-origin" | "none"), _) | (None, None) => false,
        (Some(_), _) => !is_link,
        (None, Some(origin)) => {
            origin.split_once("://").is_none_or(|(_, origin)| Some(origin) != host(request))
        }
    }
}

fn has_token(request: &Request, token: &str) -> bool {
    let Some((scheme, value)) = text(request, "authorization").and_then(|text| text.split_once(' ')) else {
        return false;
    };
    let login = STANDARD.decode(value).unwrap_or_default();
    let given = match scheme.to_ascii_lowercase().as_str() {
        "bearer" => value.as_bytes(),
        "basic" => login.splitn(2, |byte| *byte == b':').nth(1).unwrap_or_default(),
        _ => return false,
    };
    given.ct_eq(token.as_bytes()).into()
}
