//! Authenticated encryption (AEAD) of gossip datagrams with a key derived from the cluster key.
//!
//! ```text
//!   format 1 · nonce (24, random) · XChaCha20-Poly1305 of the message, bound to the cluster's id
//! ```
//!
//! **Invariant.** A datagram decrypts only with the same cluster id and a key that the receiver accepts.
//!
//! There is no replay protection: newer gossip state supersedes a replayed datagram, and boots have distinct generation
//! ids.

use crate::cluster_key::{ClusterKey, ClusterKeys};
use chacha20poly1305::{
    XChaCha20Poly1305, XNonce,
    aead::{Aead as _, KeyInit as _, Payload},
};
use kvorum_api::ClusterId;
use rand::{TryRng as _, rngs::SysRng};

const FORMAT: u8 = 1;
const NONCE_BYTES: usize = 24;
const TAG_BYTES: usize = 16;

/// Key derivation label.
const PURPOSE: &str = "kvorum gossip 1";

/// Bytes that encryption adds to a message.
pub const OVERHEAD_BYTES: usize = 1 + NONCE_BYTES + TAG_BYTES;

/// Encrypts and decrypts the gossip datagrams of one cluster.
pub struct GossipCipher {
    keys: ClusterKeys,
    associated_data: Vec<u8>,
}

fn cipher_of(key: &ClusterKey) -> XChaCha20Poly1305 {
    XChaCha20Poly1305::new(&key.derive(PURPOSE).into())
}

impl GossipCipher {
    #[must_use]
    pub fn new(keys: ClusterKeys, cluster: ClusterId) -> Self {
        GossipCipher { keys, associated_data: [&[FORMAT], cluster.0.as_slice()].concat() }
    }

    /// Returns `None` if the OS random source fails.
    #[must_use]
    pub fn encrypt(&self, message: &[u8]) -> Option<Vec<u8>> {
        let mut nonce = [0; NONCE_BYTES];
        SysRng.try_fill_bytes(&mut nonce).ok()?;
        let payload = Payload { msg: message, aad: &self.associated_data };
        let encrypted = cipher_of(&self.keys.current()).encrypt(&XNonce::from(nonce), payload).ok()?;
        Some([&[FORMAT], nonce.as_slice(), &encrypted].concat())
    }

    /// Returns `None` unless the datagram was encrypted with an accepted key for this cluster.
    #[must_use]
    pub fn decrypt(&self, datagram: &[u8]) -> Option<Vec<u8>> {
        let (format, rest) = datagram.split_first()?;
        let (nonce, encrypted) = rest.split_first_chunk::<NONCE_BYTES>().filter(|_| *format == FORMAT)?;
        let payload = || Payload { msg: encrypted, aad: &self.associated_data };
        self.keys.accepted().iter().find_map(|key| cipher_of(key).decrypt(nonce.into(), payload()).ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::mutate::mutate;
    use std::panic::AssertUnwindSafe;

    fn cipher(key: u8, cluster: u8) -> GossipCipher {
        GossipCipher::new(ClusterKey::new([key; 32]).into(), ClusterId([cluster; 16]))
    }

    #[test]
    fn datagram_decrypts_only_with_same_key_and_cluster() {
        let encrypted = cipher(1, 1).encrypt(b"message").unwrap();
        assert_eq!(encrypted.len(), b"message".len() + OVERHEAD_BYTES);
        assert!(!encrypted.windows(7).any(|part| part == b"message"));
        assert_eq!(cipher(1, 1).decrypt(&encrypted).as_deref(), Some(&b"message"[..]));
        assert_eq!(cipher(2, 1).decrypt(&encrypted), None);
        assert_eq!(cipher(1, 2).decrypt(&encrypted), None);
        assert_ne!(cipher(1, 1).encrypt(b"message").unwrap(), encrypted, "every datagram has a nonce of its own");
    }

    #[test]
    fn bit_flips_and_truncation_are_detected() {
        let encrypted = cipher(1, 1).encrypt(b"message").unwrap();
        for index in 0..encrypted.len() {
            for bit in 0..8 {
                let mut bytes = encrypted.clone();
                bytes[index] ^= 1 << bit;
                assert_eq!(cipher(1, 1).decrypt(&bytes), None, "bit {bit} of byte {index}");
            }
            assert_eq!(cipher(1, 1).decrypt(&encrypted[..index]), None, "cut at {index}");
        }
    }

    #[test]
    fn fuzz_only_unmodified_datagrams_decrypt() {
        let encrypted = cipher(1, 1).encrypt(b"message").unwrap();
        let cipher = AssertUnwindSafe(cipher(1, 1));
        bolero::check!().with_iterations(2_000).with_max_len(200).for_each(|input: &[u8]| {
            assert_eq!(cipher.decrypt(input), None);
            let corrupted = mutate(&encrypted, input);
            assert_eq!(cipher.decrypt(&corrupted).is_some(), corrupted == encrypted);
        });
    }
}
