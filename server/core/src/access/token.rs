//! The text of bearer tokens.
//!
//! ```text
//!   kv_ID_SECRET          a user's token: 16 and 64 random hexadecimal digits
//!   kvkey_EXPIRY_PROOF    made from the cluster key: Unix milliseconds and their HMAC; needs no metadata
//!   kvsession_EXPIRY.USER.PROOF
//!                         stands for a password in Arrow Flight; the HMAC also covers the password's hash
//! ```

use super::rows::Rules;
use crate::cluster_key::ClusterKey;
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use kvorum_api::AdminError;
use rand::{TryRng as _, rngs::SysRng};
use sha2::{Digest as _, Sha256};

/// How long a token from the cluster key is valid.
pub const ADMIN_TOKEN_MS: u64 = 15 * 60_000;

const PURPOSE: &str = "kvorum admin token";

/// How long a session token is valid. Flight's drivers do not sign in again by themselves, so it lasts a working day.
const SESSION_MS: u64 = 12 * 3_600_000;

pub(super) const SESSION_PREFIX: &str = "kvsession_";
const SESSION_PURPOSE: &str = "kvorum session token";

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes
        .iter()
        .flat_map(|byte| [byte >> 4, byte & 15])
        .filter_map(|digit| char::from_digit(digit.into(), 16))
        .collect()
}

pub(super) fn random<const N: usize>() -> Result<[u8; N], AdminError> {
    let mut bytes = [0; N];
    SysRng.try_fill_bytes(&mut bytes).map_err(|error| AdminError::Unavailable {
        why: format!("the OS random number source failed: {error}"),
        effect: kvorum_api::Effect::None,
    })?;
    Ok(bytes)
}

/// A new token's id and text.
///
/// # Errors
/// The OS has no random numbers.
pub fn generate() -> Result<(String, String), AdminError> {
    let id = hex(&random::<8>()?);
    let text = format!("kv_{id}_{}", hex(&random::<32>()?));
    Ok((id, text))
}

pub(super) fn id_of(text: &str) -> Option<&str> {
    Some(text.strip_prefix("kv_")?.split_once('_')?.0)
}

/// What is stored of a token.
#[must_use]
pub fn sha256(text: &str) -> [u8; 32] {
    Sha256::digest(text).into()
}

/// A token with every right, valid for [`ADMIN_TOKEN_MS`].
#[must_use]
pub fn admin_token(key: &ClusterKey, now_ms: u64) -> String {
    let expires_ms = now_ms + ADMIN_TOKEN_MS;
    format!("kvkey_{expires_ms}_{}", BASE64.encode(key.prove(PURPOSE, &[&expires_ms.to_be_bytes()])))
}

/// When a token made from one of `keys` expires; `None` for any other text.
pub(super) fn admin_token_expiry(text: &str, keys: &[ClusterKey]) -> Option<u64> {
    let (expires_ms, proof) = text.strip_prefix("kvkey_")?.split_once('_')?;
    let expires_ms = expires_ms.parse::<u64>().ok()?;
    let proof = BASE64.decode(proof).ok()?;
    let is_proven = keys.iter().any(|key| key.verify(PURPOSE, &[&expires_ms.to_be_bytes()], &proof));
    if is_proven { Some(expires_ms) } else { None }
}

/// A token that stands for the password with this hash, and so ends when that changes. Nothing is stored for it.
pub(super) fn session_token(key: &ClusterKey, user: &str, password_hash: &str, now_ms: u64) -> String {
    let claim = format!("{SESSION_PREFIX}{}.{}", now_ms + SESSION_MS, BASE64.encode(user));
    let proof = key.prove(SESSION_PURPOSE, &[claim.as_bytes(), password_hash.as_bytes()]);
    format!("{claim}.{}", BASE64.encode(proof))
}

/// The user and the password's hash that a session token stands for; `None` unless it is valid at `now_ms`.
pub(super) fn session_password(
    text: &str,
    keys: &[ClusterKey],
    rules: &Rules,
    now_ms: u64,
) -> Option<(String, String)> {
    let (claim, proof) = text.rsplit_once('.')?;
    let proof = BASE64.decode(proof).ok()?;
    let (expires_ms, user) = claim.strip_prefix(SESSION_PREFIX)?.split_once('.')?;
    let expires_ms = expires_ms.parse::<u64>().ok()?;
    let user = String::from_utf8(BASE64.decode(user).ok()?).ok()?;
    let hash = &rules.users.get(&user)?.password_hash;
    let is_proven = keys.iter().any(|key| key.verify(SESSION_PURPOSE, &[claim.as_bytes(), hash.as_bytes()], &proof));
    if is_proven && now_ms < expires_ms { Some((user, hash.clone())) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_ends_with_its_time_its_password_and_its_key() {
        let keys = [ClusterKey::new([1; 32])];
        let rules_with = |hash: &str| {
            let mut rules = Rules::default();
            rules.add_user("a.b", &[], hash.to_owned()).unwrap();
            rules
        };
        let rules = rules_with("hash");
        let text = session_token(&keys[0], "a.b", "hash", 0);
        let password = Some(("a.b".to_owned(), "hash".to_owned()));
        assert_eq!(session_password(&text, &keys, &rules, SESSION_MS - 1), password);
        assert_eq!(session_password(&text, &keys, &rules, SESSION_MS), None);
        assert_eq!(session_password(&text, &keys, &rules_with("other"), 0), None);
        assert_eq!(session_password(&text, &[ClusterKey::new([2; 32])], &rules, 0), None);
        let later = text.replacen(SESSION_PREFIX, "kvsession_9", 1);
        assert_eq!(session_password(&later, &keys, &rules, 0), None);
    }
}
