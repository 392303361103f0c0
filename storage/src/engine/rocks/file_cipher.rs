//! The cipher of the engine's files: AES-256 in counter mode, under a node's data keys.
//!
//! ```text
//!   header  │ "KVE" │ format 1 │ key number u32 │ nonce (16) │ key check (4) │ CRC-32 of all before │
//! ```
//!
//! The nonce is the first counter block, and counts as one big-endian number. The keystream starts at the first byte of
//! the file, so the part that lies over the header encrypts nothing. Its first four bytes are the key check, which
//! tells a wrong keyring from damaged content.
//!
//! **Invariant.** No keystream is used twice: every file has a random nonce, and RocksDB only appends to a file.

use crate::cipher::Cipher;
use aes_gcm::aes::Aes256Enc;
use ctr::{
    Ctr128BE, CtrCore,
    cipher::{InnerIvInit as _, KeyInit as _, StreamCipher as _, StreamCipherSeek as _},
};
use rand::{TryRng as _, rngs::SysRng};
use std::ffi::CStr;

pub(super) const HEADER_BYTES: usize = 32;

/// The magic and the format.
const MAGIC: [u8; 4] = *b"KVE\x01";

const DAMAGED: &CStr = c"the header of an encrypted file is damaged, or from a later release";
const WRONG_KEYRING: &CStr = c"the file `keyring` is older than the data, or from another directory";

type Nonce = [u8; 16];

/// The data keys of one run, by number. The last one encrypts new files.
pub(super) struct FileCipher(Vec<Aes256Enc>);

impl FileCipher {
    pub(super) fn new(cipher: &Cipher) -> Self {
        FileCipher(cipher.data_keys().map(|key| Aes256Enc::new(key.into())).collect())
    }

    /// The header of a new file.
    pub(super) fn new_header(&self) -> Result<[u8; HEADER_BYTES], &'static CStr> {
        let mut nonce = Nonce::default();
        SysRng.try_fill_bytes(&mut nonce).map_err(|_| c"the OS random number source failed")?;
        Ok(self.header(nonce))
    }

    fn header(&self, nonce: Nonce) -> [u8; HEADER_BYTES] {
        let number = self.0.len() - 1;
        let mut header = [0; HEADER_BYTES];
        header[..4].copy_from_slice(&MAGIC);
        header[4..8].copy_from_slice(&(number as u32).to_be_bytes());
        header[8..24].copy_from_slice(&nonce);
        keystream(&self.0[number], &nonce).apply_keystream(&mut header[24..28]);
        let crc = crc32fast::hash(&header[..28]);
        header[28..].copy_from_slice(&crc.to_be_bytes());
        header
    }

    /// Encrypts or decrypts `data`, which lies at `offset` of the file that begins with `header`.
    pub(super) fn apply_keystream(
        &self,
        header: &[u8; HEADER_BYTES],
        offset: u64,
        data: &mut [u8],
    ) -> Result<(), &'static CStr> {
        let &[magic, number, .., mut check, crc] = header.as_chunks::<4>().0 else { unreachable!("it has 8 words") };
        if magic != MAGIC || crc != crc32fast::hash(&header[..28]).to_be_bytes() {
            return Err(DAMAGED);
        }
        let key = self.0.get(u32::from_be_bytes(number) as usize).ok_or(WRONG_KEYRING)?;
        let mut stream = keystream(key, header[8..24].try_into().expect("a nonce has 16 bytes"));
        stream.apply_keystream(&mut check);
        if check != [0; 4] {
            return Err(WRONG_KEYRING);
        }
        stream.seek(offset);
        stream.apply_keystream(data);
        Ok(())
    }
}

fn keystream<'a>(key: &'a Aes256Enc, nonce: &Nonce) -> Ctr128BE<&'a Aes256Enc> {
    Ctr128BE::from_core(CtrCore::inner_iv_init(key, nonce.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cipher::Coverage;

    fn cipher(earlier: &[[u8; 32]], fresh: u8) -> FileCipher {
        FileCipher::new(&Cipher::new(earlier, [fresh; 32], Coverage::Files))
    }

    /// The keystream was computed with OpenSSL.
    #[test]
    fn format_1_golden_bytes() {
        let cipher = cipher(&[[0; 32]], 1);
        let header = cipher.header([0xff; 16]);
        assert_eq!(
            header[..],
            [&b"KVE\x01\0\0\0\x01"[..], &[0xff; 16], &[12, 83, 141, 101, 251, 178, 83, 69]].concat()
        );
        let mut data = *b"abcd";
        cipher.apply_keystream(&header, 46, &mut data).unwrap();
        assert_eq!(data, [67, 101, 220, 81]);
    }

    #[test]
    fn files_never_encrypt_alike() {
        let cipher = cipher(&[], 1);
        assert_ne!(cipher.new_header().unwrap(), cipher.new_header().unwrap());
    }

    #[test]
    fn damaged_header_and_wrong_keyring_are_told_apart() {
        let writer = cipher(&[[0; 32]], 1);
        let header = writer.new_header().unwrap();
        assert_eq!(cipher(&[[0; 32], [1; 32]], 2).apply_keystream(&header, 32, &mut [0]), Ok(()));
        for other in [cipher(&[], 0), cipher(&[[0; 32]], 2)] {
            assert_eq!(other.apply_keystream(&header, 32, &mut [0]), Err(WRONG_KEYRING));
        }
        for at in 0..HEADER_BYTES {
            let mut changed = header;
            changed[at] ^= 1;
            assert_eq!(writer.apply_keystream(&changed, 32, &mut [0]), Err(DAMAGED));
        }
    }
}
