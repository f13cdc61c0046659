//! A proxy that sees the logins of a listener, and limits them as a hosted cluster does. It can also disturb groups.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use windlass::clock::{Clock, SystemClock, within};

use crate::support::until;

const OFFSET_COMMIT: i16 = 8;
/// The requests of a member: commit, join, heartbeat, leave, sync, and the heartbeat of the new protocol.
const MEMBER_REQUESTS: [i16; 6] = [OFFSET_COMMIT, 11, 12, 13, 14, 68];
const SASL_HANDSHAKE: i16 = 17;
const SASL_AUTHENTICATE: i16 = 36;
const ILLEGAL_SASL_STATE: i16 = 34;
const SASL_AUTHENTICATION_FAILED: i16 = 58;

/// The response to a login above the quota.
#[derive(Clone, Copy)]
pub(crate) enum Refusal {
    /// The login fails with this text.
    Text(&'static str),
    Close,
}

/// The response of Amazon MSK with IAM.
pub(crate) const TOO_MANY: Refusal =
    Refusal::Text("[446c81dc-9ab3-4d4b-b174-4ecd9baa406c]: Too many connects");

#[derive(Clone)]
pub(crate) struct Login {
    /// The whole request, with its token or password.
    pub(crate) text: String,
    /// True if the connection has logged in before. No quota applies then.
    pub(crate) is_renewal: bool,
    pub(crate) is_refused: bool,
}

#[derive(Default)]
struct State {
    quota: Option<(usize, Refusal)>,
    admitted: Vec<Instant>,
    logins: Vec<Login>,
    refuses_handshakes_until: Option<Instant>,
    /// The delay of new logins, and the time until which it applies.
    login_delay: Option<(Duration, Instant)>,
    blocks_groups: bool,
    commit_delay: Duration,
    commit_error: Option<i16>,
    idle_limit: Option<Duration>,
    closed_as_idle: usize,
}

#[derive(Clone)]
pub(crate) struct Gate {
    pub(crate) port: u16,
    state: Arc<Mutex<State>>,
}

impl Gate {
    pub(crate) fn start(broker: u16) -> Self {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let gate = Self { port: listener.local_addr().unwrap().port(), state: Arc::default() };
        let (listener, shared) = (TcpListener::from_std(listener).unwrap(), gate.clone());
        tokio::spawn(async move {
            loop {
                // An error ends one connection, which its client notices.
                tokio::spawn(shared.clone().serve(listener.accept().await.unwrap().0, broker));
            }
        });
        gate
    }

    /// Sets the logins per second. Other processes have used up those of the next second.
    pub(crate) fn limit(&self, logins: usize, refusal: Refusal) {
        let mut state = self.state.lock().unwrap();
        (state.quota, state.admitted) = (Some((logins, refusal)), vec![SystemClock.now(); logins]);
    }

    /// Replies to handshakes as a broker does to a renewal that comes too soon.
    pub(crate) fn refuse_handshakes_until(&self, end: Instant) {
        self.state.lock().unwrap().refuses_handshakes_until = Some(end);
    }

    /// Holds each first login that arrives before `end` on its way to the broker.
    pub(crate) fn delay_logins(&self, delay: Duration, end: Instant) {
        self.state.lock().unwrap().login_delay = Some((delay, end));
    }

    /// Silences the connections of members, as if only their coordinator were unreachable. Afterwards, they are reset.
    pub(crate) fn block_groups(&self, on: bool) {
        self.state.lock().unwrap().blocks_groups = on;
    }

    /// Delays the response to each commit. As on a broker, later responses wait behind it.
    pub(crate) fn delay_commits(&self, delay: Duration) {
        self.state.lock().unwrap().commit_delay = delay;
    }

    /// Sets the error code for the last partition of each commit.
    pub(crate) fn fail_commits(&self, code: Option<i16>) {
        self.state.lock().unwrap().commit_error = code;
    }

    /// Acts like the `connections.max.idle.ms` of a broker.
    pub(crate) fn close_idle_after(&self, limit: Duration) {
        self.state.lock().unwrap().idle_limit = Some(limit);
    }

    pub(crate) fn closed_as_idle(&self) -> usize {
        self.state.lock().unwrap().closed_as_idle
    }

    async fn next_request(&self, requests: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
        let Some(limit) = self.state.lock().unwrap().idle_limit else { return read_frame(requests).await };
        within(&SystemClock, limit, read_frame(requests)).await.unwrap_or_else(|| {
            self.state.lock().unwrap().closed_as_idle += 1;
            Err(io::ErrorKind::TimedOut.into())
        })
    }

    async fn disturb_commit(&self, response: &mut [u8]) {
        let State { commit_delay, commit_error, .. } = *self.state.lock().unwrap();
        SystemClock.sleep(commit_delay).await;
        if let Some(code) = commit_error {
            // Three empty lists of tags follow the code.
            let end = response.len() - 3;
            response[end - 2..end].copy_from_slice(&code.to_be_bytes());
        }
    }

    fn refuses_handshake(&self) -> bool {
        self.state.lock().unwrap().refuses_handshakes_until.is_some_and(|end| SystemClock.now() < end)
    }

    pub(crate) fn logins(&self) -> Vec<Login> {
        self.state.lock().unwrap().logins.clone()
    }

    fn judge(&self, request: &[u8], is_renewal: bool) -> Option<Refusal> {
        let (mut state, now) = (self.state.lock().unwrap(), SystemClock.now());
        state.admitted.retain(|at| now < *at + Duration::from_secs(1));
        let exceeded = state.quota.filter(|(logins, _)| !is_renewal && state.admitted.len() >= *logins);
        state.admitted.extend((!is_renewal && exceeded.is_none()).then_some(now));
        let text = String::from_utf8_lossy(request).into();
        state.logins.push(Login { text, is_renewal, is_refused: exceeded.is_some() });
        exceeded.map(|(_, refusal)| refusal)
    }

    async fn serve(self, mut client: TcpStream, broker: u16) -> io::Result<()> {
        let mut broker = TcpStream::connect(("127.0.0.1", broker)).await?;
        client.set_nodelay(true).and(broker.set_nodelay(true))?;
        let ((mut requests, mut to_client), (mut responses, mut to_broker)) =
            (client.split(), broker.split());
        let commit_ids = Mutex::new(Vec::new());
        let until_refusal = async {
            let mut is_renewal = false;
            loop {
                let request = self.next_request(&mut requests).await?;
                let key = (&request[..]).get_i16();
                if MEMBER_REQUESTS.contains(&key) && self.state.lock().unwrap().blocks_groups {
                    until("the block ends", async || !self.state.lock().unwrap().blocks_groups).await;
                    return Err(io::ErrorKind::ConnectionReset.into());
                }
                if key == OFFSET_COMMIT {
                    commit_ids.lock().unwrap().push((&request[4..]).get_i32());
                }
                if key == SASL_HANDSHAKE && self.refuses_handshake() {
                    // The correlation id, the error, and no mechanisms.
                    return Ok(framed(
                        &[&request[4..8], &ILLEGAL_SASL_STATE.to_be_bytes(), &[0; 4]].concat(),
                    ));
                }
                // The client acknowledges a failed login with OAUTHBEARER in a request without a token.
                if key == SASL_AUTHENTICATE && !request.ends_with(&[0, 0, 0, 1, 1]) {
                    let login_delay = self.state.lock().unwrap().login_delay;
                    if let Some((delay, _)) =
                        login_delay.filter(|(_, end)| !is_renewal && SystemClock.now() < *end)
                    {
                        SystemClock.sleep(delay).await;
                    }
                    match self.judge(&request, is_renewal) {
                        Some(Refusal::Text(text)) => return io::Result::Ok(failure(&request, text)),
                        Some(Refusal::Close) => return Ok(Vec::new()),
                        None => is_renewal = true,
                    }
                }
                to_broker.write_all(&framed(&request)).await?;
            }
        };
        let respond = async {
            loop {
                let mut response = read_frame(&mut responses).await?;
                if commit_ids.lock().unwrap().contains(&(&response[..]).get_i32()) {
                    self.disturb_commit(&mut response).await;
                }
                to_client.write_all(&framed(&response)).await?;
            }
        };
        let last = tokio::select! {
            last = until_refusal => last?,
            failed = respond => return failed,
        };
        to_client.write_all(&last).await
    }
}

async fn read_frame(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; stream.read_u32().await? as usize];
    stream.read_exact(&mut frame).await?;
    Ok(frame)
}

fn framed(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

/// Returns the response to a `SaslAuthenticate` of version 1.
fn failure(request: &[u8], text: &str) -> Vec<u8> {
    assert_eq!(request[2..4], [0, 1]);
    let mut response = request[4..8].to_vec(); // the correlation id
    response.put_i16(SASL_AUTHENTICATION_FAILED);
    response.put_i16(text.len() as i16);
    response.put_slice(text.as_bytes());
    response.put_bytes(0, 12); // no challenge, and no lifetime
    framed(&response)
}
