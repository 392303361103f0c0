//! The format of a small file that is encrypted with the operator's storage key.
//!
//! ```text
//!   magic (4) · format (1) · nonce (24) · XChaCha20-Poly1305 of the content · CRC-32 of all before
//! ```
//!
//! The magic and the format are the associated data. The nonce is random, and long enough for any number of nodes and
//! writes to share a storage key. The checksum tells a damaged file from a wrong key.

use super::storage_key::StorageKey;
use chacha20poly1305::{
    KeyInit as _, XChaCha20Poly1305,
    aead::{Aead as _, Payload},
};
use rand::{TryRng as _, rngs::SysRng};
use std::io;

/// The magic and the format.
pub(super) type Header = [u8; 5];

type Nonce = [u8; 24];

/// The parts of an intact file.
pub(super) struct Envelope<'a> {
    pub(super) header: &'a Header,
    nonce: &'a Nonce,
    ciphertext: &'a [u8],
}

impl<'a> Envelope<'a> {
    /// `None` if the file is damaged.
    pub(super) fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (body, _) = bytes.split_last_chunk().filter(|(body, crc)| crc32fast::hash(body).to_be_bytes() == **crc)?;
        let (header, rest) = body.split_first_chunk()?;
        let (nonce, ciphertext) = rest.split_first_chunk()?;
        Some(Envelope { header, nonce, ciphertext })
    }

    /// The content, if one of `keys` fits.
    pub(super) fn decrypt(&self, keys: &[StorageKey]) -> Option<Vec<u8>> {
        let payload = || Payload { msg: self.ciphertext, aad: self.header };
        keys.iter().find_map(|key| XChaCha20Poly1305::new(key.into()).decrypt(self.nonce.into(), payload()).ok())
    }
}

/// The bytes of a file. `nonce` must be [`random`].
pub(super) fn encrypt(header: Header, key: &StorageKey, nonce: Nonce, content: &[u8]) -> Vec<u8> {
    let encrypted = XChaCha20Poly1305::new(key.into()).encrypt(&nonce.into(), Payload { msg: content, aad: &header });
    let mut bytes = [&header[..], &nonce, &encrypted.expect("the content is far below 256 GiB")].concat();
    bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
    bytes
}

pub(super) fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    SysRng.try_fill_bytes(&mut bytes).map_err(|why| io::Error::other(why.to_string()))?;
    Ok(bytes)
}
