//! A client of the management API.
//!
//! Its numbers are a second old or older, so wait for them. For exact numbers, use [`Raw::count`](super::Raw::count).

use std::io;
use std::net::Ipv4Addr;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::wait::{bounded, until, until_some};

/// Escapes a segment of a path.
pub fn segment(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

/// A client of the management API of one node, as `guest`.
#[derive(Debug, Clone)]
pub struct Management {
    pub(super) port: u16,
}

impl Management {
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Sends a request. Returns the status and the JSON body, or `Null` if there is none.
    pub async fn request(&self, method: &str, path: &str, body: Option<&Value>) -> (u16, Value) {
        let answer = bounded(&format!("{method} {path}"), self.send(method, path, body)).await;
        answer.unwrap_or_else(|error| panic!("{method} {path}: {error}"))
    }

    /// Returns the body, or `None` if the status is not 200.
    pub async fn try_get(&self, path: &str) -> Option<Value> {
        let (status, body) = bounded(&format!("GET {path}"), self.send("GET", path, None)).await.ok()?;
        (status == 200).then_some(body)
    }

    /// Uses HTTP/1.0, so that the answer ends with the connection and has no chunks.
    async fn send(&self, method: &str, path: &str, body: Option<&Value>) -> io::Result<(u16, Value)> {
        let body = body.map(Value::to_string).unwrap_or_default();
        let length = body.len();
        // The login is `guest:guest`.
        let request = format!(
            "{method} {path} HTTP/1.0\r\nHost: localhost\r\nAuthorization: Basic Z3Vlc3Q6Z3Vlc3Q=\r\n\
             Content-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}"
        );
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).await?;
        stream.write_all(request.as_bytes()).await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        let parsed = answer.split_once("\r\n\r\n").and_then(|(head, body)| {
            let status = head.split(' ').nth(1)?.parse().ok()?;
            Some((status, serde_json::from_str(body).unwrap_or(Value::Null)))
        });
        parsed.ok_or_else(|| io::Error::other(format!("not an HTTP answer: {answer:?}")))
    }

    async fn list(&self, path: &str) -> Vec<Value> {
        match self.request("GET", path, None).await {
            (200, Value::Array(things)) => things,
            (status, answer) => panic!("GET {path}: {status} {answer}"),
        }
    }

    async fn done(&self, method: &str, path: &str, body: Option<&Value>) {
        let (status, answer) = self.request(method, path, body).await;
        assert!((200..300).contains(&status), "{method} {path}: {status} {answer}");
    }

    pub async fn queues(&self, vhost: &str) -> Vec<Value> {
        self.list(&format!("/api/queues/{}", segment(vhost))).await
    }

    /// Waits for the connection with this client-provided name. Returns the broker's name for it.
    pub async fn connection_named(&self, connection_name: &str) -> String {
        until_some(&format!("a connection named {connection_name}"), || async {
            let connections = self.list("/api/connections").await;
            let found = connections.iter().find(|found| found["user_provided_name"] == connection_name)?;
            Some(found["name"].as_str()?.to_owned())
        })
        .await
    }

    /// Closes a connection with code 320. `name` is the broker's name for it.
    pub async fn close_connection(&self, name: &str) {
        let path = format!("/api/connections/{}", segment(name));
        self.done("DELETE", &path, None).await;
    }

    /// Creates a virtual host in which `guest` has all permissions.
    pub async fn put_vhost(&self, vhost: &str) {
        self.done("PUT", &format!("/api/vhosts/{}", segment(vhost)), None).await;
        self.put_permissions(vhost, "guest", [".*"; 3]).await;
    }

    /// Deletes a virtual host. A node that has just joined its cluster again may drop the request, so it is repeated.
    pub async fn delete_vhost(&self, vhost: &str) {
        let path = format!("/api/vhosts/{}", segment(vhost));
        let is_deleted = async || matches!(self.send("DELETE", &path, None).await, Ok((204 | 404, _)));
        until("the virtual host is deleted", is_deleted).await;
    }

    /// Creates a user without permissions, or changes the password of an existing one.
    pub async fn put_user(&self, name: &str, password: &str) {
        let body = json!({"password": password, "tags": ""});
        self.done("PUT", &format!("/api/users/{}", segment(name)), Some(&body)).await;
    }

    /// Sets the permissions of a user, as patterns of names. `.*` allows all names, and an empty pattern none.
    pub async fn put_permissions(&self, vhost: &str, user: &str, [configure, write, read]: [&str; 3]) {
        let body = json!({"configure": configure, "write": write, "read": read});
        let path = format!("/api/permissions/{}/{}", segment(vhost), segment(user));
        self.done("PUT", &path, Some(&body)).await;
    }
}
