//! The text of bearer tokens.
//!
//! ```text
//!   kv_ID_SECRET          a user's token: 16 and 64 random hexadecimal digits
//!   kvkey_EXPIRY_PROOF    made from the cluster key: Unix milliseconds and their HMAC; needs no metadata
//! ```

use crate::cluster_key::ClusterKey;
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use kvorum_api::AdminError;
use rand::{TryRng as _, rngs::SysRng};
use sha2::{Digest as _, Sha256};

/// How long a token from the cluster key is valid.
pub const ADMIN_TOKEN_MS: u64 = 15 * 60_000;

const PURPOSE: &str = "kvorum admin token";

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
