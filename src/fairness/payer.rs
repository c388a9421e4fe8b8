//! Who is charged for a client's work: its time in [`crate::fair`], and all that it occupies in [`crate::budget`].
//!
//! A connection belongs to the payer of its latest call. `src/fairness/README.md` describes both modules.

use std::fmt;
use std::sync::Arc;

/// What is known about a caller's name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    #[default]
    User,
    Administrator,
    /// Its password is being checked, or was wrong. The real user must not pay for that.
    LoggingIn,
    /// The same for a caller with the handle of a held lock, which must not wait behind guesses.
    Renewing,
}

/// The default stands for all callers without a login. Its name is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Payer {
    name: Arc<str>,
    standing: Standing,
}

impl Payer {
    pub fn new(name: &str, standing: Standing) -> Payer {
        Payer { name: name.into(), standing }
    }

    /// Compares without the allocation of [`Payer::new`].
    pub fn is(&self, name: &str, standing: Standing) -> bool {
        *self.name == *name && self.standing == standing
    }

    pub fn is_administrator(&self) -> bool {
        self.standing == Standing::Administrator
    }
}

impl fmt::Display for Payer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.standing {
            Standing::User | Standing::Administrator => f.write_str(&self.name),
            Standing::LoggingIn => write!(f, "{} (logging in)", self.name),
            Standing::Renewing => write!(f, "{} (renewing)", self.name),
        }
    }
}
