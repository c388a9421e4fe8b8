//! Lets a call whose password this member has verified use its services, which accept only tokens.
//!
//! A *voucher* is a token that has the user's name and a MAC of the stored hash that the password has matched. So it
//! needs no entry and no memory, and it is valid exactly as long as that password. Neither a voucher nor the key of the
//! MAC leaves this process.

use aws_lc_rs::hmac;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use super::login::random_bytes;
use super::{Caller, Logins, Proof};
use holdfast_state_machine::PasswordHash;

/// No other token has a colon.
pub(super) const PREFIX: &str = "voucher:";

impl Logins {
    /// A token that stands for `caller` on this member. `None` unless it has logged in with a password.
    pub fn voucher(&self, caller: &Caller) -> Option<String> {
        let Some(Proof::Password(name, hash)) = &caller.proof else { return None };
        let new_key =
            || hmac::Key::new(hmac::HMAC_SHA256, &random_bytes(self.replica.entropy.as_ref()));
        let key = self.state.voucher_key.get_or_init(new_key);
        let mac = URL_SAFE_NO_PAD.encode(hmac::sign(key, &signed_bytes(name, hash)));
        Some(format!("{PREFIX}{}:{mac}", URL_SAFE_NO_PAD.encode(name)))
    }

    /// `None` if this member has not issued `voucher`, or its user no longer has that password.
    pub(super) fn redeem(&self, voucher: &str) -> Option<Proof> {
        let key = self.state.voucher_key.get()?;
        let (name, mac) = voucher.strip_prefix(PREFIX)?.split_once(':')?;
        let name = String::from_utf8(URL_SAFE_NO_PAD.decode(name).ok()?).ok()?;
        let mac = URL_SAFE_NO_PAD.decode(mac).ok()?;
        let auth = self.auth();
        let user = auth.user(&name)?;
        let old = user.old_password.iter().map(|old| &old.hash);
        let mut hashes = user.password_hash.iter().chain(old);
        let hash =
            hashes.find(|hash| hmac::verify(key, &signed_bytes(&name, hash), &mac).is_ok())?;
        Some(Proof::Password(name, hash.clone()))
    }
}

fn signed_bytes(name: &str, hash: &PasswordHash) -> Vec<u8> {
    [&name.len().to_le_bytes()[..], name.as_bytes(), hash.0.as_bytes()].concat()
}
