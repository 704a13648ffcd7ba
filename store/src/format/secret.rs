//! Secrets of 32 random bytes, and the file format for a set of them.
//!
//! The file is text: a title with the version, one `secret` line in hexadecimal per secret, oldest first, and a
//! checksum of the preceding lines. The checksum keeps a damaged secret from being mistaken for a different one.

use std::fmt;

use sustain_proto::checked_text::{Flaw, checked_words, format_checked};
use sustain_proto::{KeyId, ServiceName};
use sustain_seal::SealKey;

use super::service_key::ServiceKey;
use crate::error::Fault;
use crate::limits;
use crate::sys::random;

const TITLE: &str = "sustain secrets, version 1";
/// The context for deriving a service's secret from a root secret and the service's name.
const SERVICE_CONTEXT: &str = "sustain 2026 service secret v1";
/// The context for deriving the key that encrypts other secrets.
const WRAPPING_CONTEXT: &str = "sustain 2026 secret wrapping v1";

/// A 32-byte secret. It never appears in logs.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret([u8; 32]);

impl Secret {
    /// Generates a secret from the system's random source.
    ///
    /// # Errors
    /// If the random source fails.
    pub fn generate() -> Result<Self, Fault> {
        random().map(Self)
    }

    /// Wraps existing bytes.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Derives a service's secret. The result reveals neither this secret nor that of any other service.
    #[must_use]
    pub fn of_service(&self, service: &ServiceName) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key(SERVICE_CONTEXT);
        hasher.update(&self.0);
        hasher.update(service.as_str().as_bytes());
        Self(*hasher.finalize().as_bytes())
    }

    /// Derives key material for another purpose, which `context` names. The result does not reveal this secret.
    #[must_use]
    pub fn derive(&self, context: &str) -> [u8; 32] {
        blake3::derive_key(context, &self.0)
    }

    /// Encrypts other secrets under this one, bound to `context`. Equal inputs give equal bytes.
    #[must_use]
    pub fn wrap(&self, context: &[u8], secrets: &[Self]) -> Vec<u8> {
        let key = SealKey::derive(&self.derive(WRAPPING_CONTEXT));
        let mut bytes: Vec<u8> = secrets.iter().flat_map(|secret| secret.0).collect();
        // Only 64 GiB of secrets are too long. The plaintext must not be returned even then.
        key.seal(key.nonce(context), context, &mut bytes).map(|()| bytes).unwrap_or_default()
    }

    /// Reverses [`Secret::wrap`]. `None` if the secret, the context or any byte differs.
    #[must_use]
    pub fn unwrap(&self, context: &[u8], wrapped: &[u8]) -> Option<Vec<Self>> {
        let (key, mut bytes) = (SealKey::derive(&self.derive(WRAPPING_CONTEXT)), wrapped.to_vec());
        key.open(key.nonce(context), context, &mut bytes).ok()?;
        bytes.chunks(32).map(|secret| secret.try_into().ok().map(Self)).collect()
    }

    /// Derives the service key from this secret.
    #[must_use]
    pub fn key(&self) -> ServiceKey {
        ServiceKey::derive(&self.0)
    }

    /// The public id, which reveals nothing about the secret.
    #[must_use]
    pub fn id(&self) -> KeyId {
        self.key().id()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// One or more secrets for one purpose. The newest encrypts, and the others only decrypt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Secrets {
    older: Vec<Secret>,
    newest: Secret,
}

/// The maximum number of secrets would be exceeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the maximum of {} secrets has been reached", limits::SECRETS_MAX)]
pub struct TooManySecrets;

impl Secrets {
    /// Creates a set with one secret.
    #[must_use]
    pub const fn one(secret: Secret) -> Self {
        Self { older: Vec::new(), newest: secret }
    }

    /// The secret that encrypts.
    #[must_use]
    pub const fn newest(&self) -> &Secret {
        &self.newest
    }

    /// All secrets, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &Secret> {
        self.older.iter().chain(std::iter::once(&self.newest))
    }

    /// Adds a secret that encrypts from now on.
    ///
    /// # Errors
    /// If there are too many secrets. The set is then unchanged.
    pub fn add(&mut self, newest: Secret) -> Result<(), TooManySecrets> {
        if self.older.len() + 1 >= limits::SECRETS_MAX {
            return Err(TooManySecrets);
        }
        self.older.push(std::mem::replace(&mut self.newest, newest));
        Ok(())
    }

    /// Removes the older secrets for which the predicate is true.
    pub fn remove_older(&mut self, mut is_removed: impl FnMut(&Secret) -> bool) {
        self.older.retain(|secret| !is_removed(secret));
    }

    /// Derives a service's secrets from these.
    #[must_use]
    pub fn of_service(&self, service: &ServiceName) -> Self {
        let older = self.older.iter().map(|secret| secret.of_service(service)).collect();
        Self { older, newest: self.newest.of_service(service) }
    }

    /// The text of the secrets file, which is itself secret.
    #[must_use]
    pub fn format(&self) -> String {
        format_checked(
            TITLE,
            self.iter().map(|secret| ("secret", blake3::Hash::from_bytes(secret.0).to_hex())),
        )
    }

    /// Parses the text of a secrets file, which may have passed through an editor or a password manager: a byte order
    /// mark and the kind and amount of white space do not matter.
    ///
    /// # Errors
    /// A description of what is invalid.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        let words = checked_words(text, TITLE).map_err(|flaw| match flaw {
            Flaw::Title => "it is not a secrets file of a version that this build reads",
            Flaw::Truncated => "it is truncated",
            Flaw::Checksum => "its checksum does not match",
        })?;
        // The decoder's error is dropped because it quotes a character of the secret.
        let secret = |(key, digits): (&str, &str)| {
            blake3::Hash::from_hex(digits).ok().filter(|_| key == "secret").map(|bytes| Secret(bytes.into()))
        };
        let found: Option<Vec<Secret>> = words.into_iter().map(secret).collect();
        let mut older = found.ok_or("it contains a line that is not a secret")?;
        if older.len() > limits::SECRETS_MAX {
            return Err("it contains too many secrets");
        }
        let newest = older.pop().ok_or("it contains no secret")?;
        Ok(Self { older, newest })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three() -> Secrets {
        let mut secrets = Secrets::one(Secret([1; 32]));
        secrets.add(Secret([2; 32])).unwrap();
        secrets.add(Secret([0xab; 32])).unwrap();
        secrets
    }

    #[test]
    fn files_are_read_back() {
        for secrets in [Secrets::one(Secret([7; 32])), three()] {
            assert_eq!(Secrets::parse(&secrets.format()), Ok(secrets));
        }
    }

    #[test]
    fn any_changed_byte_is_refused() {
        let text = three().format();
        for position in 0..text.len() {
            let mut bytes = text.clone().into_bytes();
            bytes[position] ^= 1;
            let text = String::from_utf8(bytes).unwrap();
            assert!(Secrets::parse(&text).is_err(), "byte {position}");
        }
        for end in 0..text.trim_end().len() {
            assert!(Secrets::parse(&text[..end]).is_err(), "truncated at {end}");
        }
        assert!(Secrets::parse(&format!("{text}x")).is_err());
    }

    #[test]
    fn a_file_that_was_copied_as_text_is_accepted() {
        let text = three().format();
        let copies = [
            text.trim_end().to_owned(),
            text.replace('\n', "\r\n"),
            format!("\u{feff}{text}"),
            format!("\n  {} \n\n", text.replace('\n', " \n\t")),
            text.replace('\n', " "),
        ];
        for copy in copies {
            assert_eq!(Secrets::parse(&copy), Ok(three()), "{copy:?}");
        }
    }

    #[test]
    fn wrapped_secrets_open_only_with_the_same_secret_and_context() {
        let (outer, inner) = (Secret([9; 32]), [Secret([1; 32]), Secret([2; 32])]);
        let wrapped = outer.wrap(b"mail", &inner);
        assert_eq!(outer.unwrap(b"mail", &wrapped).unwrap(), inner);
        assert!(!wrapped.windows(8).any(|bytes| bytes == [1; 8]));
        assert_eq!(outer.unwrap(b"shop", &wrapped), None);
        assert_eq!(inner[0].unwrap(b"mail", &wrapped), None);
        assert_eq!(outer.unwrap(b"mail", &wrapped[1..]), None);
    }

    #[test]
    fn files_have_at_least_one_secret_and_not_too_many() {
        let with =
            |count: usize| Secrets::parse(&format_checked(TITLE, vec![("secret", "5a".repeat(32)); count]));
        assert!(with(0).is_err());
        assert_eq!(with(limits::SECRETS_MAX).unwrap().iter().count(), limits::SECRETS_MAX);
        assert!(with(limits::SECRETS_MAX + 1).is_err());
        let mut full = with(limits::SECRETS_MAX).unwrap();
        assert_eq!(full.add(Secret([1; 32])), Err(TooManySecrets));
    }

    #[test]
    fn only_older_secrets_can_be_removed() {
        let mut secrets = three();
        secrets.remove_older(|secret| *secret != Secret([2; 32]));
        let all: Vec<_> = secrets.iter().cloned().collect();
        assert_eq!(all, [Secret([2; 32]), Secret([0xab; 32])]);
    }

    #[test]
    fn each_service_has_another_secret() {
        let secret = Secret([3; 32]);
        let [mail, web] = ["mail", "web"].map(|name| secret.of_service(&ServiceName::new(name).unwrap()));
        assert_ne!(mail, web);
        assert_ne!(mail, secret);
        assert_eq!(
            format!("{:?}", three()),
            "Secrets { older: [Secret(..), Secret(..)], newest: Secret(..) }"
        );
    }
}
