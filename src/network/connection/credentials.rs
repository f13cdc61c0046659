//! The user and the password that a program supplies for a connect.

use std::fmt;

/// A login, as a [credentials function](crate::Connector::credentials) returns it.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
}

impl Credentials {
    /// Creates a login with this password or token, for the user of the settings.
    pub fn new(password: impl Into<String>) -> Self {
        Self { user: None, password: Some(password.into()) }
    }

    /// Sets the user.
    #[must_use]
    pub fn with_user(mut self, user: impl Into<String>) -> Self {
        self.user = Some(user.into());
        self
    }

    /// Returns the user.
    pub fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }

    /// Returns the password or the token.
    pub fn password(&self) -> Option<&str> {
        self.password.as_deref()
    }
}

/// Hides the user and the password.
impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}
