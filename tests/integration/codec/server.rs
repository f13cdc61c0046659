//! A server with the API of the registry, which starts with the schemas of the fixtures.

use std::future::{pending, ready};
use std::sync::{Arc, Mutex, MutexGuard};

use axum::extract::State;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::{Json, Router};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use windlass::codec::{ConfluentAvro, SchemaRegistry};

use crate::FIXTURES;
use crate::support::serve;
use crate::support::until;

#[derive(Clone)]
pub(crate) struct Server {
    pub(crate) url: String,
    state: Arc<Mutex<Contents>>,
}

#[derive(Default)]
pub(crate) struct Contents {
    pub(crate) schemas: Vec<Value>,
    /// The method and the path of each request.
    pub(crate) requests: Vec<String>,
    /// The headers of the last request.
    pub(crate) headers: HeaderMap,
    /// True for an older registry, which has no route for GUIDs.
    pub(crate) lacks_guids: bool,
    /// The header `Authorization` that each request must have.
    pub(crate) login: Option<&'static str>,
    /// The reply to each request.
    pub(crate) reply: Option<(u16, Value)>,
    /// Requests for a path with this text get no reply.
    pub(crate) hangs_on: Option<&'static str>,
    /// The reply to each registration.
    pub(crate) refusal: Option<(u16, Value)>,
}

impl Server {
    pub(crate) async fn start() -> Self {
        let schemas = FIXTURES["schemas"].as_array().unwrap().clone();
        let state = Arc::new(Mutex::new(Contents { schemas, ..Contents::default() }));
        Self { url: serve(Router::new().fallback(handle).with_state(Arc::clone(&state))).await, state }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, Contents> {
        self.state.lock().unwrap()
    }

    pub(crate) fn registry(&self) -> SchemaRegistry {
        SchemaRegistry::new(&self.url).timeout(crate::support::LIMIT)
    }

    pub(crate) fn avro(&self) -> ConfluentAvro {
        ConfluentAvro::new(&self.registry()).unwrap()
    }

    /// Adds an Avro schema, and returns its id.
    pub(crate) fn add(&self, subject: &str, schema: &Value) -> u32 {
        self.state().add(subject, json!({ "schema": schema.to_string() }))
    }

    pub(crate) fn requests(&self) -> usize {
        self.state().requests.len()
    }

    pub(crate) async fn until_requests(&self, count: usize) {
        until("the requests arrive", || ready(self.requests() >= count)).await;
    }
}

impl Contents {
    pub(crate) fn add(&mut self, subject: &str, mut schema: Value) -> u32 {
        // Each context counts its own ids.
        schema["context"] = context_of(subject);
        let id = self.schemas.iter().filter(|other| other["context"] == schema["context"]).count() as u32 + 1;
        let version = self.schemas.iter().filter(|schema| schema["subject"] == subject).count() + 1;
        (schema["id"], schema["subject"], schema["version"]) = (id.into(), subject.into(), version.into());
        self.schemas.push(schema);
        id
    }

    fn answer(&mut self, method: &Method, path: &[&str], query: &str, body: &str) -> (u16, Value) {
        let number = |text: &str| json!(text.parse::<u64>().ok());
        let wanted = match (method.as_str(), path) {
            ("GET", ["schemas", "ids", id]) => {
                json!({ "id": number(id), "context": context_of(query.trim_start_matches("subject=")) })
            }
            ("GET", ["schemas", "guids", guid]) if !self.lacks_guids => json!({ "guid": guid }),
            ("GET", ["subjects", subject, "versions", "latest"]) => json!({ "subject": subject }),
            ("GET", ["subjects", subject, "versions", version]) => {
                json!({ "subject": subject, "version": number(version) })
            }
            ("POST", ["subjects", subject]) => {
                json!({ "subject": subject, "schema": serde_json::from_str::<Value>(body).unwrap()["schema"] })
            }
            ("POST", ["subjects", subject, "versions"]) => {
                let refusal = self.refusal.clone();
                return refusal.unwrap_or_else(|| {
                    (200, json!({ "id": self.add(subject, serde_json::from_str(body).unwrap()) }))
                });
            }
            _ => return failure(404, "HTTP 404 Not Found"),
        };
        let matches =
            |schema: &&Value| wanted.as_object().unwrap().iter().all(|(key, value)| schema[key] == *value);
        match self.schemas.iter().rfind(matches).cloned() {
            Some(mut schema) if path[0] == "schemas" => {
                schema.as_object_mut().unwrap().remove("id");
                (200, schema)
            }
            Some(schema) => (200, schema),
            None => failure(40403, "Schema not found"),
        }
    }
}

fn context_of(subject: &str) -> Value {
    subject.strip_prefix(":.").and_then(|rest| rest.split(':').next()).into()
}

/// Returns an error of the registry. Its code starts with the status.
pub(crate) fn failure(code: u32, message: &str) -> (u16, Value) {
    (code.to_string()[..3].parse().unwrap(), json!({ "error_code": code, "message": message }))
}

async fn handle(
    State(state): State<Arc<Mutex<Contents>>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: String,
) -> (StatusCode, Json<Value>) {
    let reply = {
        let mut state = state.lock().unwrap();
        state.requests.push(format!("{method} {uri}"));
        let login = headers.get("authorization").map(|login| login.to_str().unwrap());
        let path: Vec<_> =
            uri.path()[1..].split('/').map(|part| percent_decode_str(part).decode_utf8_lossy()).collect();
        let path: Vec<_> = path.iter().map(AsRef::as_ref).skip_while(|part| *part == "prefix").collect();
        let query = percent_decode_str(uri.query().unwrap_or_default()).decode_utf8_lossy();
        state.headers = headers.clone();
        if state.hangs_on.is_some_and(|part| uri.path().contains(part)) {
            None
        } else if state.login != login {
            Some(failure(401, &format!("{login:?} is wrong")))
        } else {
            Some(state.reply.clone().unwrap_or_else(|| state.answer(&method, &path, &query, &body)))
        }
    };
    let Some((status, body)) = reply else { return pending().await };
    (StatusCode::from_u16(status).unwrap(), Json(body))
}
