//! The envelope of every file of a backup: compression, encryption and checksum.
//!
//! ```text
//!   │ "KVBK" │  format  │ 0 plain, 1 encrypted │ nonce (24)? │ zstd frame, encrypted or not │ XXH3-128 of all before │
//! ```
//!
//! The checksum tells damage from a wrong key. The cipher, XChaCha20-Poly1305, binds a file to its path.

use crate::exit::Usage;
use anyhow::Context as _;
use bytes::Bytes;
use chacha20poly1305::{KeyInit as _, XChaCha20Poly1305, XNonce, aead::AeadInOut as _};
use rand::TryRng as _;
use sha2::{Digest as _, Sha256};
use std::{
    fs::File,
    io::{Read as _, Write as _},
    path::Path,
};
use thiserror::Error;
use xxhash_rust::xxh3::xxh3_128;

const MAGIC: &[u8; 4] = b"KVBK";
const NONCE_BYTES: usize = 24;
const CHECKSUM_BYTES: usize = 16;
const KEY_FILE_BYTES: std::ops::RangeInclusive<usize> = 32..=4_096;
const COMPRESSION_LEVEL: i32 = 1;

/// Of a file, packed or not. The largest is a manifest, or a data file that ends with rows of the largest size.
pub const FILE_BYTES_MAX: usize = 512 << 20;

/// The format that is written. Format 1 has only rows, 2 may have collections and splits, and 3 may have streams. Each
/// contains the one before, so one reader opens them all.
pub const FORMAT: u8 = 3;

/// The format of a manifest that stores options by name. A kvctl that knows only format 3 would ignore them.
pub const FORMAT_OPTIONS: u8 = 4;

/// Why a file cannot be opened. Reads as the end of a sentence about it.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum EnvelopeError {
    #[error("is damaged: its checksum does not match")]
    Damaged,
    #[error("has format {0}, and this kvctl knows formats 1 to 4: use a newer kvctl")]
    Format(u8),
    #[error("is encrypted: pass its key with --backup-key-file")]
    NoKey,
    #[error("is not encrypted: leave --backup-key-file out, or use another destination for encrypted backups")]
    NotEncrypted,
    #[error("cannot be decrypted: pass the --backup-key-file that the backup was made with")]
    WrongKey,
}

/// Packs and opens files, with a key or without.
#[derive(Clone, Default)]
pub struct Envelope(Option<XChaCha20Poly1305>);

impl Envelope {
    /// The key is the SHA-256 of the file, without a byte order mark and white space at its ends.
    pub fn with_key_file(path: &Path) -> anyhow::Result<Self> {
        let mut secret = Vec::new();
        let read = File::open(path).and_then(|it| it.take(*KEY_FILE_BYTES.end() as u64 + 1).read_to_end(&mut secret));
        read.with_context(|| format!("cannot read the key file {}", path.display()))?;
        let trimmed = secret.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&secret).trim_ascii();
        if secret.len() > *KEY_FILE_BYTES.end() || !KEY_FILE_BYTES.contains(&trimmed.len()) {
            let path = path.display();
            let min = KEY_FILE_BYTES.start();
            let max = KEY_FILE_BYTES.end();
            let fix = "make one with `openssl rand -hex 32`";
            return Err(Usage(format!("the key file {path} must hold {min} to {max} bytes: {fix}")).into());
        }
        Ok(Envelope(Some(XChaCha20Poly1305::new(&Sha256::digest(trimmed)))))
    }

    /// The content is the parts, one after the other.
    pub fn pack(&self, path: &str, format: u8, parts: &[Bytes]) -> anyhow::Result<Vec<u8>> {
        let content_bytes: usize = parts.iter().map(Bytes::len).sum();
        let mut file = Vec::with_capacity(zstd::zstd_safe::compress_bound(content_bytes) + 64);
        file.extend(MAGIC.iter().chain(&[format, self.0.is_some().into()]));
        let mut nonce = XNonce::default();
        if self.0.is_some() {
            rand::rngs::SysRng.try_fill_bytes(&mut nonce)?;
            file.extend_from_slice(&nonce);
        }
        let body_start = file.len();
        let mut encoder = zstd::stream::write::Encoder::new(file, COMPRESSION_LEVEL)?;
        // `open` needs the size in the frame's header.
        encoder.set_pledged_src_size(Some(content_bytes as u64))?;
        for part in parts {
            encoder.write_all(part)?;
        }
        let mut file = encoder.finish()?;
        if let Some(cipher) = &self.0 {
            let tag = cipher.encrypt_inout_detached(&nonce, path.as_bytes(), (&mut file[body_start..]).into());
            file.extend_from_slice(&tag.ok().context("cannot encrypt")?);
        }
        file.extend(xxh3_128(&file).to_be_bytes());
        Ok(file)
    }

    pub fn open(&self, path: &str, file: &[u8]) -> Result<Vec<u8>, EnvelopeError> {
        let mut decrypted;
        let body = match (checked(file).ok_or(EnvelopeError::Damaged)?, &self.0) {
            ([1..=FORMAT_OPTIONS, 0, body @ ..], None) => body,
            ([1..=FORMAT_OPTIONS, 0, ..], Some(_)) => return Err(EnvelopeError::NotEncrypted),
            ([1..=FORMAT_OPTIONS, 1, ..], None) => return Err(EnvelopeError::NoKey),
            ([1..=FORMAT_OPTIONS, 1, rest @ ..], Some(cipher)) => {
                let (nonce, body) = rest.split_first_chunk::<NONCE_BYTES>().ok_or(EnvelopeError::Damaged)?;
                decrypted = body.to_vec();
                let opened = cipher.decrypt_in_place(&XNonce::from(*nonce), path.as_bytes(), &mut decrypted);
                opened.map_err(|_| EnvelopeError::WrongKey)?;
                &decrypted[..]
            }
            ([] | [1..=FORMAT_OPTIONS, ..], _) => return Err(EnvelopeError::Damaged),
            ([format, ..], _) => return Err(EnvelopeError::Format(*format)),
        };
        let size = zstd::zstd_safe::get_frame_content_size(body).ok().flatten();
        let size = size.filter(|size| *size <= FILE_BYTES_MAX as u64).ok_or(EnvelopeError::Damaged)?;
        zstd::bulk::decompress(body, size as usize).map_err(|_| EnvelopeError::Damaged)
    }
}

/// What lies between the magic bytes and the checksum; `None` if either is wrong.
pub fn checked(file: &[u8]) -> Option<&[u8]> {
    let (covered, checksum) = file.split_last_chunk::<CHECKSUM_BYTES>()?;
    let body = covered.strip_prefix(MAGIC)?;
    if xxh3_128(covered).to_be_bytes() == *checksum { Some(body) } else { None }
}

/// The checksum at the end of a file, which its manifest repeats.
pub fn checksum(file: &[u8]) -> String {
    crate::output::hex(&file[file.len().saturating_sub(CHECKSUM_BYTES)..])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keyed(byte: u8) -> Envelope {
        Envelope(Some(XChaCha20Poly1305::new(&[byte; 32].into())))
    }

    #[test]
    fn every_flipped_byte_and_every_truncation_is_damage() {
        for envelope in [Envelope::default(), keyed(1)] {
            let file = envelope.pack("a/1-0.rows", FORMAT, &["some ".into(), "rows".into()]).unwrap();
            assert_eq!(envelope.open("a/1-0.rows", &file).unwrap(), b"some rows");
            for at in 0..file.len() {
                let mut flipped = file.clone();
                flipped[at] ^= 1;
                assert_eq!(envelope.open("a/1-0.rows", &flipped), Err(EnvelopeError::Damaged));
                assert_eq!(envelope.open("a/1-0.rows", &file[..at]), Err(EnvelopeError::Damaged));
            }
        }
    }

    #[test]
    fn every_earlier_format_opens_and_a_later_one_is_named() {
        let open_as = |format: u8| {
            let mut file = Envelope::default().pack("a", FORMAT, &["some rows".into()]).unwrap();
            file.truncate(file.len() - CHECKSUM_BYTES);
            file[MAGIC.len()] = format;
            file.extend(xxh3_128(&file).to_be_bytes());
            Envelope::default().open("a", &file)
        };
        for format in 1..=FORMAT_OPTIONS {
            assert_eq!(open_as(format).unwrap(), b"some rows");
        }
        assert_eq!(open_as(FORMAT_OPTIONS + 1), Err(EnvelopeError::Format(FORMAT_OPTIONS + 1)));
    }

    #[test]
    fn empty_and_large_contents_come_back() {
        let large: Vec<Bytes> = (0..9).map(|byte| vec![byte; 300_000].into()).collect();
        for parts in [Vec::new(), large] {
            let file = keyed(1).pack("a", FORMAT, &parts).unwrap();
            assert!(keyed(1).open("a", &file).unwrap() == parts.concat());
        }
    }

    #[test]
    fn encrypted_file_needs_its_key_and_its_path() {
        let file = keyed(1).pack("a", FORMAT, &["some rows".into()]).unwrap();
        assert_eq!(keyed(2).open("a", &file), Err(EnvelopeError::WrongKey));
        assert_eq!(keyed(1).open("b", &file), Err(EnvelopeError::WrongKey));
        assert_eq!(Envelope::default().open("a", &file), Err(EnvelopeError::NoKey));
        let plain = Envelope::default().pack("a", FORMAT, &[]).unwrap();
        assert_eq!(keyed(1).open("a", &plain), Err(EnvelopeError::NotEncrypted));
    }
}
