//! Decides who may use the dashboard, and limits what a browser does with its pages.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::percent_decode_str;
use subtle::ConstantTimeEq;
use uuid::Uuid;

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

/// The check that admits a request. None uses the address of a client or its headers: behind a proxy, each request comes
/// from this machine.
#[derive(Clone)]
pub(super) enum Access {
    Token(Arc<str>),
    /// The service checks logins before the router.
    Delegated,
}

/// The middleware that checks each request, and adds the security headers to its response. The flag is true for a
/// read-only dashboard.
pub(super) async fn guard(
    State((access, is_read_only)): State<(Access, bool)>,
    request: Request,
    next: Next,
) -> Response {
    let mut response = match intercept(&access, is_read_only, &request) {
        Some(response) => response,
        None => next.run(request).await,
    };
    for (name, value) in RESPONSE_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Returns the response to a request that must not reach its page.
fn intercept(access: &Access, is_read_only: bool, request: &Request) -> Option<Response> {
    let forbidden = |text| Some((StatusCode::FORBIDDEN, text).into_response());
    let has_cookie = matches!(access, Access::Token(token) if has_cookie(request, token));
    if is_from_other_site(request, has_cookie) {
        return forbidden(
            "Cross-site requests are not allowed; open the dashboard directly. If it is behind a proxy without TLS, \
             let the proxy pass the `Host` header on.",
        );
    }
    if let Access::Token(token) = access {
        match token_in_address(request) {
            Some((given, page)) if is_equal(&given, token) => return Some(log_in(request, token, &page)),
            None if has_cookie || has_authorization(request, token) => {}
            _ => return Some(ask_for_token(request)),
        }
    }
    if is_read_only && !request.method().is_safe() { forbidden("This dashboard is read-only.") } else { None }
}

/// Returns a header. One that is not ASCII counts as empty.
fn text<'a>(request: &'a Request, name: &str) -> Option<&'a str> {
    request.headers().get(name).map(|value| value.to_str().unwrap_or_default())
}

fn host(request: &Request) -> Option<&str> {
    text(request, "host").or(request.uri().authority().map(Authority::as_str))
}

/// Returns true for a cross-site request (CSRF), except for following a link.
fn is_from_other_site(request: &Request, has_cookie: bool) -> bool {
    let is_link = request.method().is_safe() && text(request, "sec-fetch-dest") == Some("document");
    match (text(request, "sec-fetch-site"), text(request, "origin")) {
        (Some("same-origin" | "none"), _) | (None, None) => false,
        (Some(_), _) => !is_link,
        // Without TLS, a browser names only the origin, and a proxy may have replaced `Host`. But the browser leaves the
        // cookie out of a form from another site.
        (None, Some(origin)) => {
            !has_cookie && origin.split_once("://").is_none_or(|(_, origin)| Some(origin) != host(request))
        }
    }
}

/// Compares in constant time, so that the timing does not reveal the secret.
fn is_equal(given: &[u8], secret: &str) -> bool {
    given.ct_eq(secret.as_bytes()).into()
}

fn has_authorization(request: &Request, token: &str) -> bool {
    let Some((scheme, value)) = text(request, "authorization").and_then(|text| text.split_once(' ')) else {
        return false;
    };
    let login = STANDARD.decode(value).unwrap_or_default();
    let given = match scheme.to_ascii_lowercase().as_str() {
        "bearer" => value.as_bytes(),
        "basic" => login.splitn(2, |byte| *byte == b':').nth(1).unwrap_or_default(),
        _ => return false,
    };
    is_equal(given, token)
}

/// Returns the parameter `token`, and the relative URL of the same page without it.
fn token_in_address(request: &Request) -> Option<(Vec<u8>, String)> {
    let (tokens, others): (Vec<_>, Vec<_>) =
        request.uri().query()?.split('&').partition(|field| field.starts_with("token="));
    let token = percent_decode_str(tokens.first()?.strip_prefix("token=")?).collect();
    let page = request.uri().path().rsplit('/').next()?;
    Some((token, if others.is_empty() { page.to_owned() } else { format!("{page}?{}", others.join("&")) }))
}

/// Moves the token from the address into a cookie, so that a link to a page can be shared.
fn log_in(request: &Request, token: &str, page: &str) -> Response {
    // All ports of a host share their cookies, so two dashboards need different names.
    let port = host(request).and_then(|host| host.parse::<Authority>().ok()?.port_u16()).unwrap_or(0);
    let cookie = format!("windlass-{port}={}; HttpOnly; SameSite=Lax", cookie_value(token));
    ([(header::SET_COOKIE, cookie)], Redirect::to(page)).into_response()
}

/// Returns a digest, because a token can have characters that a cookie cannot.
fn cookie_value(token: &str) -> String {
    Uuid::new_v5(&Uuid::nil(), token.as_bytes()).simple().to_string()
}

/// Reads bytes, because the cookies of other programs on this host need not be ASCII.
fn has_cookie(request: &Request, token: &str) -> bool {
    let (lines, wanted) = (request.headers().get_all(header::COOKIE), cookie_value(token));
    let cookies = lines.iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    cookies
        .filter_map(|cookie| cookie.rsplit(|byte| *byte == b'=').next())
        .any(|value| is_equal(value, &wanted))
}

fn ask_for_token(request: &Request) -> Response {
    // The refresh of an open page must not bring up a password dialog.
    let challenge = (!request.uri().path().ends_with("-live"))
        .then_some([(header::WWW_AUTHENTICATE, r#"Basic realm="windlass", charset="UTF-8""#)]);
    let text = "Open the address that the dashboard printed when it started, or enter its token as the password, \
        with any user name.";
    (StatusCode::UNAUTHORIZED, challenge, text).into_response()
}
