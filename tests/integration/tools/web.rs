//! A client of a dashboard, without a browser.

use reqwest::redirect::Policy;
use reqwest::{Client, Method, Response};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpListener;
use tokio::process::Child;
use windlass::dashboard::Dashboard;

use crate::program::Program;
use crate::support::{bounded, tls_provider, until_some};

pub(crate) const TOKEN: &str = "0123456789abcdef";

pub(crate) struct Web {
    /// Ends with a slash.
    pub(crate) url: String,
    /// Each request has it, unless it is empty.
    pub(crate) token: String,
    client: Client,
    _program: Option<Child>,
}

impl Web {
    pub(crate) fn new(url: String) -> Self {
        // Another test may have installed it.
        let _ = tls_provider().install_default();
        Self {
            url,
            token: String::new(),
            client: Client::builder().no_proxy().redirect(Policy::none()).build().unwrap(),
            _program: None,
        }
    }

    pub(crate) async fn serve(dashboard: Dashboard) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let web = Self::new(format!("http://{}/", listener.local_addr().unwrap()));
        tokio::spawn(dashboard.token(TOKEN).serve(listener, std::future::pending()));
        Self { token: TOKEN.into(), ..web }
    }

    pub(crate) async fn of_program(program: &Program, command: &str) -> Self {
        let mut child = program.start(&format!("{command} --listen 127.0.0.1:0"));
        let mut notes = BufReader::new(child.stderr.as_mut().unwrap()).lines();
        let url = loop {
            let line = bounded("the dashboard starts", notes.next_line()).await.unwrap().expect("an address");
            if let Some((_, url)) = line.split_once(" at http://") {
                break format!("http://{}", url.trim_end_matches("metrics"));
            }
        };
        let (url, token) = url.split_once("?token=").unwrap_or((&url, ""));
        Self { _program: Some(child), token: token.into(), ..Self::new(url.into()) }
    }

    /// Returns the address with which a browser logs in.
    pub(crate) fn address(&self) -> String {
        format!("{}?token={}", self.url, self.token)
    }

    /// Returns a client that does not know the token.
    pub(crate) fn stranger(&self) -> Self {
        Self::new(self.url.clone())
    }

    /// The fields of a form can follow the path, after a space.
    pub(crate) async fn send(&self, method: Method, path: &str, headers: &[(&str, &str)]) -> Response {
        let (path, form) = path.split_once(' ').unwrap_or((path, ""));
        let request = self.client.request(method, format!("{}{path}", self.url)).body(form.to_owned());
        let request = request.header("content-type", "application/x-www-form-urlencoded");
        let request = if self.token.is_empty() { request } else { request.bearer_auth(&self.token) };
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        bounded(path, request.send()).await.unwrap()
    }

    pub(crate) async fn get(&self, path: &str) -> String {
        let response = self.send(Method::GET, path, &[]).await;
        let (status, page) = (response.status(), response.text().await.unwrap());
        assert!(status.is_success(), "{path}: {status} {page}");
        page
    }

    /// Waits until a page contains a text, and returns the page.
    pub(crate) async fn until(&self, path: &str, text: &str) -> String {
        until_some(text, async || {
            self.send(Method::GET, path, &[]).await.text().await.ok().filter(|page| page.contains(text))
        })
        .await
    }

    /// Posts a form, and returns the page to which it leads.
    pub(crate) async fn plan(&self, path: &str) -> String {
        let response = self.send(Method::POST, path, &[]).await;
        assert!(response.status().is_redirection(), "{path}: {}", response.text().await.unwrap());
        response.headers()["location"].to_str().unwrap().to_owned()
    }

    /// Runs a job, and returns its last page.
    pub(crate) async fn confirm(&self, job: &str) -> String {
        self.plan(&job.replace("job?", "run?")).await;
        self.until(job, "Back to the queue").await
    }
}
