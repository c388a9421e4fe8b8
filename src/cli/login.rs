//! The options for the login of a command. The password is never printed.

use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::{env, fmt};

use clap::Args;
use holdfast_client::internal::{Login, Password, TWO_PASSWORDS};

use super::password;
use crate::cli::client::ClientError;
use holdfast_server::tls::TlsOptions;

/// etcdctl's variables, so its settings work here, too.
pub const USER: &str = "ETCDCTL_USER";
pub const PASSWORD: &str = "ETCDCTL_PASSWORD";
/// etcdctl would warn of a further variable with its prefix.
pub const PASSWORD_FILE: &str = "HOLDFAST_PASSWORD_FILE";
/// All variables of a login.
pub const VARIABLES: [&str; 3] = [USER, PASSWORD, PASSWORD_FILE];

/// Options for authentication and TLS.
#[derive(Debug, Clone, Default, Args)]
pub struct LoginOptions {
    /// User as NAME or NAME:PASSWORD, if the cluster uses authentication
    #[arg(long, env = USER, hide_env_values = true)]
    user: Option<Secret>,

    /// Password of the user. --user then contains only the name
    #[arg(long, env = PASSWORD, hide_env_values = true)]
    password: Option<Secret>,

    /// File with the user's password, which is reread for each authentication. Without any password, a command
    /// at a terminal prompts for it [default: the variable HOLDFAST_PASSWORD_FILE]
    #[arg(long, value_name = "PATH")]
    password_file: Option<PathBuf>,

    /// A pipe or a person gives the password only once.
    #[arg(skip)]
    read: Arc<OnceLock<Option<Result<Password, String>>>>,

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
        let Some(user) = given(&self.user) else { return Ok(None) };
        let read = self.read.get_or_init(|| self.read_password(user));
        if let Some(password) = read.clone().transpose().map_err(ClientError::Password)? {
            return Ok(Some(Login::with_password(user.to_owned(), password)));
        }
        let (name, password) = match (given(&self.password), user.split_once(':')) {
            (Some(password), _) => (user, password),
            (None, Some(both)) => both,
            (None, None) => return Err(ClientError::NoPassword(user.to_owned())),
        };
        Ok(Some(Login::new((name.to_owned(), password.to_owned()))))
    }

    /// Whether the command logs in.
    pub(super) fn has_user(&self) -> bool {
        given(&self.user).is_some()
    }

    /// Whether [`LoginOptions::login`] would ask for the password.
    pub(super) fn would_ask(&self) -> bool {
        let has_only_name = given(&self.user).is_some_and(|user| !user.contains(':'));
        let has_file = self.password_file.is_some() || file_of_variable().is_some();
        has_only_name && !has_file && given(&self.password).is_none() && io::stdin().is_terminal()
    }

    /// The password from a file or from the terminal, if one of them applies.
    fn read_password(&self, user: &str) -> Option<Result<Password, String>> {
        if let Some(path) = &self.password_file {
            return Some(Password::from_file(path));
        }
        let file = file_of_variable();
        let separate = given(&self.password).map(|password| (PASSWORD, password));
        if let Some((variable, value)) = separate.or(user.contains(':').then_some((USER, user))) {
            // A flag overrides the variable of the file, but another variable contradicts it.
            let is_from_variable = env::var(variable).is_ok_and(|set| set == value);
            return (file.is_some() && is_from_variable).then(|| Err(TWO_PASSWORDS.to_owned()));
        }
        if let Some(path) = file {
            return Some(Password::from_file(&path));
        }
        let typed = password::ask("Password: ").filter(|typed| typed.as_deref() != Ok(""))?;
        Some(typed.map(Password::from))
    }
}

fn file_of_variable() -> Option<PathBuf> {
    env::var_os(PASSWORD_FILE).filter(|path| !path.is_empty()).map(PathBuf::from)
}

fn given(secret: &Option<Secret>) -> Option<&str> {
    secret.as_ref().map(|secret| secret.0.as_str()).filter(|text| !text.is_empty())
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
        // The file in the caller's variables and the caller's terminal count as read, without a password.
        let read = Arc::new(OnceLock::from(None));
        LoginOptions { user, password, read, ..LoginOptions::default() }.login()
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
