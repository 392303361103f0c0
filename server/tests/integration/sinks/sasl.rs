//! The server's side of a SASL login as `kvorum`, with PLAIN (RFC 4616) or SCRAM (RFC 5802).

use super::receiver::SECRET;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::{Digest as _, Sha256, Sha512};

const SALT: &[u8] = b"a salt for tests";
const ITERATIONS: u32 = 16;

pub struct Login {
    /// `None` if no login is needed.
    pub mechanism: Option<&'static str>,
    pub is_complete: bool,
    /// SCRAM's first two messages.
    transcript: Option<String>,
}

impl Login {
    pub fn new(mechanism: Option<&'static str>) -> Self {
        Login { mechanism, is_complete: mechanism.is_none(), transcript: None }
    }

    /// The reply to a message of the client, or `None` if the login is refused.
    pub fn step(&mut self, message: &str) -> Option<String> {
        if self.mechanism == Some("PLAIN") {
            self.is_complete = message == format!("\0kvorum\0{SECRET}");
            return self.is_complete.then(String::new);
        }
        let Some(transcript) = self.transcript.take() else {
            let (_, bare) = message.split_once(",,")?;
            let nonce = bare.strip_prefix("n=kvorum,r=")?;
            let challenge = format!("r={nonce}server,s={},i={ITERATIONS}", STANDARD.encode(SALT));
            self.transcript = Some(format!("{bare},{challenge}"));
            return Some(challenge);
        };
        let (response, proof) = message.rsplit_once(",p=")?;
        let signed = format!("{transcript},{response}");
        let password = self.salted_password();
        let client_key = self.hmac(&password, b"Client Key");
        let client_signature = self.hmac(&self.hash(&client_key), signed.as_bytes());
        let server_signature = self.hmac(&self.hmac(&password, b"Server Key"), signed.as_bytes());
        self.is_complete = proof == STANDARD.encode(xor(&client_key, &client_signature));
        self.is_complete.then(|| format!("v={}", STANDARD.encode(server_signature)))
    }

    /// PBKDF2 with one block.
    fn salted_password(&self) -> Vec<u8> {
        let mut block = self.hmac(SECRET.as_bytes(), &[SALT, &1_u32.to_be_bytes()[..]].concat());
        let mut sum = block.clone();
        for _ in 1..ITERATIONS {
            block = self.hmac(SECRET.as_bytes(), &block);
            sum = xor(&sum, &block);
        }
        sum
    }

    fn hash(&self, data: &[u8]) -> Vec<u8> {
        if self.mechanism == Some("SCRAM-SHA-256") {
            Sha256::digest(data).to_vec()
        } else {
            Sha512::digest(data).to_vec()
        }
    }

    fn hmac(&self, key: &[u8], data: &[u8]) -> Vec<u8> {
        if self.mechanism == Some("SCRAM-SHA-256") {
            Hmac::<Sha256>::new_from_slice(key).unwrap().chain_update(data).finalize().into_bytes().to_vec()
        } else {
            Hmac::<Sha512>::new_from_slice(key).unwrap().chain_update(data).finalize().into_bytes().to_vec()
        }
    }
}

fn xor(left: &[u8], right: &[u8]) -> Vec<u8> {
    left.iter().zip(right).map(|(left, right)| left ^ right).collect()
}
