//! Deterministic authenticated encryption under a service's key. No I/O.
//!
//! This is a separate crate so that the workspace's `Cargo.toml` can give it its own profile: with the debug
//! assertions that the other crates keep, the cipher runs at a quarter of its speed.
//!
//! The cipher is AES-256-GCM-SIV (RFC 8452). Encryption uses no randomness, so every node produces the same
//! ciphertext. The nonce is a keyed hash of a description of the plaintext, so it is practically unique. If a nonce
//! does repeat (another compressor version produces different bytes for the same chunks), this mode reveals only
//! whether the two plaintexts are equal. docs/operations/encryption.md gives the usage limits of one key.

use aes::Aes256;
use aes::cipher::{BlockCipherEncrypt, KeyIvInit, StreamCipher, StreamCipherSeek};
use aes_gcm_siv::aead::{AeadInOut, KeyInit};
use aes_gcm_siv::{Aes256GcmSiv, Nonce, Tag};
use ctr::Ctr32LE;

/// Size of the authentication tag that encryption appends.
pub const TAG_BYTES: usize = 16;

/// Size of a nonce.
pub const NONCE_BYTES: usize = 12;

const KEY_CONTEXT: &str = "sustain 2026 sealing v1";
const NONCE_CONTEXT: &str = "sustain 2026 sealing nonces v1";

/// An encryption key. It does not implement `Debug`, so it cannot be printed.
pub struct SealKey {
    cipher: Aes256GcmSiv,
    /// The same key, from which the key of each message is derived.
    generator: Aes256,
    nonces: [u8; 32],
}

/// The plaintext exceeds the cipher's limit of 64 GiB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TooLong;

impl SealKey {
    /// Derives the keys from a service's 32-byte secret.
    #[must_use]
    pub fn derive(secret: &[u8; 32]) -> Self {
        Self::new(blake3::derive_key(KEY_CONTEXT, secret), blake3::derive_key(NONCE_CONTEXT, secret))
    }

    fn new(key: [u8; 32], nonces: [u8; 32]) -> Self {
        Self { cipher: Aes256GcmSiv::new(&key.into()), generator: Aes256::new(&key.into()), nonces }
    }

    /// Derives the nonce for the plaintext that `description` identifies.
    #[must_use]
    pub fn nonce(&self, description: &[u8]) -> [u8; NONCE_BYTES] {
        let hash = blake3::keyed_hash(&self.nonces, description);
        let mut nonce = [0; NONCE_BYTES];
        nonce.copy_from_slice(&hash.as_bytes()[..NONCE_BYTES]);
        nonce
    }

    /// Encrypts `bytes` in place and appends the tag, with `context` as associated data.
    ///
    /// # Errors
    /// If the plaintext is too long; `bytes` is then unchanged.
    pub fn seal(&self, nonce: [u8; NONCE_BYTES], context: &[u8], bytes: &mut Vec<u8>) -> Result<(), TooLong> {
        let tag = self.cipher.encrypt_inout_detached(&nonce.into(), context, bytes.as_mut_slice().into());
        bytes.extend_from_slice(&tag.map_err(|_| TooLong)?);
        Ok(())
    }

    /// Decrypts `bytes` in place and removes the tag.
    ///
    /// # Errors
    /// If authentication fails; the contents of `bytes` are then unspecified.
    pub fn open(
        &self,
        nonce: [u8; NONCE_BYTES],
        context: &[u8],
        bytes: &mut Vec<u8>,
    ) -> Result<(), &'static str> {
        let (ciphertext, tag) =
            bytes.split_last_chunk_mut::<TAG_BYTES>().ok_or("the ciphertext is too short")?;
        let (nonce, tag) = (Nonce::from(nonce), Tag::from(*tag));
        let decrypted = self.cipher.decrypt_inout_detached(&nonce, context, ciphertext.into(), &tag);
        decrypted.map_err(|_| "authentication failed")?;
        bytes.truncate(bytes.len() - TAG_BYTES);
        Ok(())
    }

    /// Decrypts the part of a message that begins at `offset`, and authenticates nothing. The caller must verify the
    /// result in another way.
    ///
    /// The message is in counter mode, under the key and from the counter that RFC 8452, section 4, derives from its
    /// nonce and its tag.
    pub fn peek(&self, nonce: [u8; NONCE_BYTES], mut tag: [u8; TAG_BYTES], offset: u32, part: &mut [u8]) {
        let mut key = [0; 32];
        // The first two blocks yield the key of the authenticator.
        for (counter, half) in (2_u32..).zip(key.as_chunks_mut::<8>().0) {
            let mut block = aes::Block::default();
            block[..4].copy_from_slice(&counter.to_le_bytes());
            block[4..].copy_from_slice(&nonce);
            self.generator.encrypt_block(&mut block);
            half.copy_from_slice(&block[..8]);
        }
        tag[TAG_BYTES - 1] |= 0x80;
        let mut stream = Ctr32LE::<Aes256>::new(&key.into(), &tag.into());
        // The stream lasts for 64 GiB. A longer part stays encrypted, and so fails the caller's check.
        if stream.try_seek(offset).is_ok() {
            let _ = stream.try_apply_keystream(part);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ciphertext(key: &SealKey, context: &[u8], plain: &[u8]) -> Vec<u8> {
        let mut bytes = plain.to_vec();
        key.seal(key.nonce(context), context, &mut bytes).unwrap();
        bytes
    }

    #[test]
    fn encryption_round_trips_and_is_deterministic() {
        let key = SealKey::derive(&[1; 32]);
        for plain in [Vec::new(), vec![7; 15], vec![8; 70_000]] {
            let bytes = ciphertext(&key, b"block", &plain);
            assert_eq!(bytes.len(), plain.len() + TAG_BYTES);
            assert_eq!(bytes, ciphertext(&SealKey::derive(&[1; 32]), b"block", &plain));
            let mut again = bytes.clone();
            key.open(key.nonce(b"block"), b"block", &mut again).unwrap();
            assert_eq!(again, plain);
            assert!(plain.len() < 16 || !bytes.windows(16).any(|part| part == &plain[..16]));
        }
    }

    #[test]
    fn any_part_of_a_message_is_decrypted_alone() {
        let key = SealKey::derive(&[1; 32]);
        let plain: Vec<u8> = (0..70_000_u32).map(|number| (number % 251) as u8).collect();
        for context in 0..=u8::MAX {
            let bytes = ciphertext(&key, &[context], &plain);
            let range = usize::from(context) * 37..plain.len() - usize::from(context);
            let mut part = bytes[range.clone()].to_vec();
            key.peek(key.nonce(&[context]), *bytes.last_chunk().unwrap(), range.start as u32, &mut part);
            assert!(part == plain[range], "context {context}");
        }
    }

    #[test]
    fn wrong_key_context_nonce_or_ciphertext_fails() {
        let (key, other) = (SealKey::derive(&[1; 32]), SealKey::derive(&[2; 32]));
        let bytes = ciphertext(&key, b"block", b"plain bytes");
        assert_ne!(bytes, ciphertext(&other, b"block", b"plain bytes"));
        assert_ne!(bytes, ciphertext(&key, b"other", b"plain bytes"));
        let nonce = key.nonce(b"block");
        assert!(other.open(nonce, b"block", &mut bytes.clone()).is_err());
        assert!(key.open(nonce, b"other", &mut bytes.clone()).is_err());
        assert!(key.open(key.nonce(b"other"), b"block", &mut bytes.clone()).is_err());
        for bit in 0..bytes.len() * 8 {
            let mut bytes = bytes.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(key.open(nonce, b"block", &mut bytes).is_err(), "bit {bit}");
        }
        for end in 0..bytes.len() {
            assert!(key.open(nonce, b"block", &mut bytes[..end].to_vec()).is_err(), "truncated at {end}");
        }
    }

    /// The first AES-256 test vector with both plaintext and associated data in RFC 8452, appendix C.2.
    #[test]
    fn matches_rfc_8452_test_vector() {
        let mut key = [0; 32];
        key[0] = 1;
        let mut nonce = [0; NONCE_BYTES];
        nonce[0] = 3;
        let key = SealKey::new(key, [0; 32]);
        let mut bytes = vec![2, 0, 0, 0, 0, 0, 0, 0];
        key.seal(nonce, &[1], &mut bytes).unwrap();
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "1de22967237a813291213f267e3b452f02d01ae33e4ec854");
    }
}
