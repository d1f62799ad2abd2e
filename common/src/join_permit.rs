//! The part of a join token that proves its holder's right to join: an expiry time, signed with the
//! cluster secret (HMAC-SHA-256). No coordinator stores it, and rotating the secret revokes it.

use crate::ClusterSecret;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use subtle::ConstantTimeEq;

/// The reason why a permit is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PermitError {
    #[error("the join token is not valid for this cluster")]
    Invalid,
    #[error("the join token has expired")]
    Expired,
}

/// Returns a permit that is valid before the Unix time `expires_s`. It contains only digits, `a` to `f`
/// and one `-`.
pub fn issue(secret: &ClusterSecret, expires_s: u64) -> String {
    sign(&secret.active(), expires_s)
}

/// Checks a permit at the Unix time `now_s`.
///
/// # Errors
///
/// Fails if no accepted secret has signed the permit, or if it has expired.
pub fn verify(secret: &ClusterSecret, permit: &str, now_s: u64) -> Result<(), PermitError> {
    let expires_s = permit.split_once('-').and_then(|(time, _)| time.parse().ok()).ok_or(PermitError::Invalid)?;

    let has_signed = |secret: &String| bool::from(sign(secret, expires_s).as_bytes().ct_eq(permit.as_bytes()));
    if !secret.accepted().iter().any(has_signed) {
        return Err(PermitError::Invalid);
    }

    if now_s < expires_s { Ok(()) } else { Err(PermitError::Expired) }
}

fn sign(secret: &str, expires_s: u64) -> String {
    let mut mac = Hmac::<Sha256>::new_from_slice(secret.as_bytes()).expect("HMAC accepts keys of any length");
    mac.update(format!("atoll join until {expires_s}").as_bytes());

    let signature: String = mac.finalize().into_bytes().iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{expires_s}-{signature}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permit_is_valid_only_unchanged_and_before_its_expiry() {
        let secret = ClusterSecret::new("secret");
        let permit = issue(&secret, 100);

        assert_eq!(verify(&secret, &permit, 99), Ok(()));
        assert_eq!(verify(&secret, &permit, 100), Err(PermitError::Expired));
        for forged in [permit.replacen("100", "900", 1), permit[..40].to_owned(), "100-".to_owned(), String::new()] {
            assert_eq!(verify(&secret, &forged, 0), Err(PermitError::Invalid), "{forged}");
        }
    }

    #[test]
    fn rotation_revokes_a_permit_once_the_old_secret_is_removed() {
        let permit = issue(&ClusterSecret::new("old"), 100);

        assert_eq!(verify(&ClusterSecret::new("new\nold"), &permit, 0), Ok(()));
        assert_eq!(verify(&ClusterSecret::new("new"), &permit, 0), Err(PermitError::Invalid));
    }
}
