//! The options for the login of a command. The password is never printed.

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use clap::Args;
use holdfast_client::internal::Login;

use super::password;
use crate::client::ClientError;
use crate::client::tls::TlsOptions;

/// etcdctl's variables, so its settings work here, too.
pub const VARIABLES: [&str; 2] = ["ETCDCTL_USER", "ETCDCTL_PASSWORD"];

/// Options for authentication and TLS.
#[derive(Debug, Clone, Default, Args)]
pub struct LoginOptions {
    /// User as NAME or NAME:PASSWORD, if the cluster uses authentication
    #[arg(long, env = VARIABLES[0], hide_env_values = true)]
    user: Option<Secret>,

    /// Password of the user. --user then contains only the name
    #[arg(long, env = VARIABLES[1], hide_env_values = true)]
    password: Option<Secret>,

    /// File with the password of the user. Without any password, a command at a terminal asks for it
    #[arg(long, value_name = "PATH")]
    password_file: Option<PathBuf>,

    /// A pipe or a person gives the password only once.
    #[arg(skip)]
    read: Arc<OnceLock<Option<Result<Secret, String>>>>,

    #[command(flatten)]
    pub tls: TlsOptions,
}

impl LoginOptions {
    /// Returns `None` if no user is set.
    ///
    /// # Errors
    ///
    /// [`ClientError::NoPassword`] if the user has no password.
    pub fn login(&self) -> Result<Option<Login>, ClientError> {
        let given = |secret: &Option<Secret>| {
            secret.as_ref().map(|secret| secret.0.clone()).filter(|text| !text.is_empty())
        };
        let Some(user) = given(&self.user) else { return Ok(None) };
        let read = self.read.get_or_init(|| {
            let read = match &self.password_file {
                Some(path) => password::from_file(path),
                None if given(&self.password).is_some() || user.contains(':') => return None,
                None => password::ask("Password: ")?,
            };
            Some(read.map(Secret))
        });
        let read = read.clone().transpose().map_err(ClientError::Password)?;
        let (name, password) = match (given(&read).or(given(&self.password)), user.split_once(':'))
        {
            (Some(password), _) => (user, password),
            (None, Some((name, password))) => (name.to_owned(), password.to_owned()),
            (None, None) => return Err(ClientError::NoPassword(user)),
        };
        Ok(Some(Login::new((name, password))))
    }
}

/// A text whose debug output is hidden.
#[derive(Clone)]
struct Secret(String);

impl From<String> for Secret {
    fn from(text: String) -> Secret {
        Secret(text)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("...")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn login(user: &str, password: Option<&str>) -> Result<Option<Login>, ClientError> {
        let secret = |text: &str| Secret(text.to_owned());
        let (user, password) = (Some(secret(user)), password.map(secret));
        LoginOptions { user, password, ..LoginOptions::default() }.login()
    }

    #[test]
    fn a_password_is_given_with_the_name_or_separately() {
        for (user, password, expected) in [
            ("a:b:c", None, ("a", "b:c")),
            ("a", Some("b"), ("a", "b")),
            ("a:b", Some("c"), ("a:b", "c")),
            ("a:b", Some(""), ("a", "b")),
        ] {
            let login = login(user, password).unwrap().unwrap();
            assert_eq!((login.user.as_str(), login.password().as_str()), expected);
        }
        assert!(login("", Some("b")).unwrap().is_none());
        assert!(matches!(login("a", None), Err(ClientError::NoPassword(name)) if name == "a"));
    }

    #[test]
    fn the_password_is_not_shown() {
        let user = Some(Secret("alice:secret".to_owned()));
        let options = LoginOptions { user, ..LoginOptions::default() };
        assert!(!format!("{options:?}").contains("secret"));
    }
}
