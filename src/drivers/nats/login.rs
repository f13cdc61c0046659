//! The fields with which a client logs in: a password, a token, or the signature of a credentials file.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use nkeys::KeyPair;
use serde::Serialize;

use super::options::Options;
use crate::error::Result;
use crate::error::text::Charset;
use crate::network::connection::Credentials;
use crate::network::small_file;
use crate::network::url::invalid;

/// A part of the operation `CONNECT`. The server takes an empty field for a missing one.
#[derive(Clone, Default, Serialize)]
pub(super) struct Login {
    user: String,
    pass: String,
    auth_token: String,
    jwt: String,
    nkey: String,
    sig: String,
    #[serde(skip)]
    key: Option<KeyPair>,
}

impl Login {
    /// Reads the current login. Call it for each connect.
    pub(super) async fn load(options: &Options) -> Result<Self> {
        let login = options.creds.as_deref().map(read_creds).transpose()?.unwrap_or_default();
        Ok(match options.endpoint.login().await? {
            Credentials { user: Some(user), password: Some(pass) } => Self { user, pass, ..login },
            // Other clients of NATS take a single word before the host for a token, too.
            Credentials { user, password } => {
                Self { auth_token: password.or(user).unwrap_or_default(), ..login }
            }
        })
    }

    /// Signs the challenge of the server, if there is a key.
    pub(super) fn sign(mut self, nonce: &str) -> Result<Self> {
        if let Some(key) = &self.key {
            let signature = key.sign(nonce.as_bytes()).map_err(|_| {
                invalid(
                    "failed to sign the login request with the key in the `creds` file; create the file \
                     again with `nsc generate creds`",
                )
            })?;
            self.sig = URL_SAFE_NO_PAD.encode(signature);
        }
        Ok(self)
    }
}

/// Reads a JWT and the seed of its key, or only a seed. No error has the path or the content, which could be secret.
fn read_creds(file: &Path) -> Result<Login> {
    let text = small_file::read_text(file, Charset::UTF_8);
    let text = text.map_err(|error| invalid("cannot read the `creds` file").with_source(error))?;
    let lines = || text.lines().map(str::trim);
    let key = lines().filter(|line| line.starts_with("SU")).find_map(|seed| KeyPair::from_seed(seed).ok());
    let key = key.ok_or_else(|| {
        invalid(
            "the `creds` file does not contain a user NKey seed; create the file with `nsc generate creds`",
        )
    })?;
    // A JWT starts with a JSON object in Base64.
    Ok(match lines().find(|line| line.starts_with("eyJ")) {
        Some(jwt) => Login { jwt: jwt.into(), key: Some(key), ..Login::default() },
        None => Login { nkey: key.public_key(), key: Some(key), ..Login::default() },
    })
}
