//! Passes an OAUTHBEARER token to a client together with SASL extensions, which rdkafka leaves out.

use std::ffi::{CStr, CString, c_char};

use rdkafka::ClientContext;
use rdkafka::bindings::rd_kafka_oauthbearer_set_token;
use rdkafka::client::Client;

use crate::error::{Error, ErrorKind, Result};

/// The broker takes the principal from the token.
const PRINCIPAL: &CStr = c"windlass";

/// A token, as a client gets it.
pub(in crate::drivers::kafka) struct ClientToken<'a> {
    pub(in crate::drivers::kafka) text: String,
    /// In milliseconds since the Unix epoch.
    pub(in crate::drivers::kafka) expires_at_ms: i64,
    /// Keys and values in turn.
    pub(in crate::drivers::kafka) extensions: &'a [CString],
}

/// Sets the token for the next logins of a client.
pub(in crate::drivers::kafka) fn set_token(
    client: &Client<impl ClientContext>,
    token: &ClientToken<'_>,
) -> Result<()> {
    let refused = || {
        Error::new(ErrorKind::Unauthorized, "connect")
            .with_message("the OAuth token has expired, or is not printable ASCII; get a new one")
    };
    let text = CString::new(&*token.text).map_err(|_| refused())?;
    let mut extensions: Vec<_> = token.extensions.iter().map(|part| part.as_ptr()).collect();
    // The reason is not shown, because it can quote the token.
    let mut reason: [c_char; 1] = [0];
    // SAFETY: The borrow keeps the client alive, and the function is thread safe. Each string ends with a null character
    // and outlives the call, which copies it. Both lengths are those of their arrays.
    let code = unsafe {
        rd_kafka_oauthbearer_set_token(
            client.native_ptr(),
            text.as_ptr(),
            token.expires_at_ms,
            PRINCIPAL.as_ptr(),
            extensions.as_mut_ptr(),
            extensions.len(),
            reason.as_mut_ptr(),
            reason.len(),
        )
    };
    if code as i32 == 0 { Ok(()) } else { Err(refused()) }
}
