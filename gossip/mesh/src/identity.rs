//! A node's identity: an Ed25519 key pair. The public key is the [`NodeId`] that every peer pins.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::{Ed25519KeyPair, KeyPair};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use serde::{Deserialize, Serialize};
use sustain_proto::{CodecError, Format, NodeId};

use crate::error::{ErrorKind, StartError};
use crate::limits;

const FORMAT: Format =
    Format { name: "node key", magic: *b"SUSk", version: 1, bytes_max: limits::KEY_FILE_BYTES_MAX };

/// The size of a key file: the envelope and two keys.
const FILE_BYTES: usize = 6 + 2 * 32;

/// The bytes that precede the 32-byte secret in the PKCS#8 document of an Ed25519 key (RFC 8410, section 7).
const PKCS8_PREFIX: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// The contents of a key file. The public key is stored to detect corruption.
#[derive(Serialize, Deserialize)]
struct KeyBody {
    secret: [u8; 32],
    public: [u8; 32],
}

/// A node's key pair. `Debug` shows only the public key, so the secret never reaches a log.
#[derive(Clone)]
pub struct NodeKey {
    secret: [u8; 32],
    public: [u8; 32],
}

impl std::fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "NodeKey({})", self.node_id().short())
    }
}

/// An error from generating, saving or loading a key.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The system's random number generator failed.
    #[error("cannot generate a key: the system's random number generator failed")]
    Random,
    /// The file already exists.
    #[error("{path} already exists; a key is never overwritten")]
    Exists {
        /// The file.
        path: PathBuf,
    },
    /// The file is accessible to users other than its owner.
    #[error("key file {path} has mode {mode:04o}, so others may read it; it must be 0600")]
    Mode {
        /// The file.
        path: PathBuf,
        /// The file's mode.
        mode: u32,
    },
    /// The file is not a key file.
    #[error("{path} is not a usable node key")]
    Format {
        /// The file.
        path: PathBuf,
        /// The decoding error.
        source: CodecError,
    },
    /// The public key does not match the private key.
    #[error("key file {path} is damaged: the public key does not match the private key")]
    Damaged {
        /// The file.
        path: PathBuf,
    },
    /// An I/O operation failed.
    #[error("cannot {action} key file {path}")]
    Disk {
        /// The operation that failed.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

impl KeyError {
    /// The category of the error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Disk { source, .. } if source.kind() == io::ErrorKind::NotFound => ErrorKind::NotFound,
            Self::Format { .. } | Self::Damaged { .. } => ErrorKind::Corrupt,
            Self::Exists { .. } | Self::Mode { .. } => ErrorKind::Refused,
            Self::Random | Self::Disk { .. } => ErrorKind::Failed,
        }
    }
}

impl NodeKey {
    /// Generates a key with the system's random number generator.
    ///
    /// # Errors
    /// Fails if the generator fails.
    pub fn generate() -> Result<Self, KeyError> {
        let mut secret = [0_u8; 32];
        SystemRandom::new().fill(&mut secret).map_err(|_| KeyError::Random)?;
        let public = public_half(&secret).ok_or(KeyError::Random)?;
        Ok(Self { secret, public })
    }

    /// The id of the node that uses this key.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        NodeId::from_bytes(self.public)
    }

    /// Atomically writes the key to a new file that only its owner can access. Never overwrites a file.
    ///
    /// # Errors
    /// Fails if the file exists or on an I/O error.
    pub fn save(&self, path: &Path) -> Result<(), KeyError> {
        let disk = |action| move |source| KeyError::Disk { action, path: path.to_owned(), source };
        let body = KeyBody { secret: self.secret, public: self.public };
        let bytes = sustain_proto::encode(FORMAT, &body)
            .map_err(|source| KeyError::Format { path: path.to_owned(), source })?;
        let mut temporary = path.as_os_str().to_owned();
        temporary.push(format!(".{}.tmp", std::process::id()));
        let temporary = PathBuf::from(temporary);
        let written = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&temporary)
            .and_then(|mut file| file.write_all(&bytes).and_then(|()| file.sync_all()))
            // Unlike a rename, a link fails if the target exists.
            .and_then(|()| fs::hard_link(&temporary, path));
        let removed = fs::remove_file(&temporary);
        match written {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                return Err(KeyError::Exists { path: path.to_owned() });
            }
            written => written.map_err(disk("write"))?,
        }
        removed.map_err(disk("write"))?;
        let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty());
        let directory = directory.unwrap_or_else(|| Path::new("."));
        File::open(directory)
            .and_then(|directory| directory.sync_all())
            .map_err(disk("sync the directory of"))
    }

    /// Reads a key file, which must be accessible only to its owner.
    ///
    /// # Errors
    /// Fails if the file is missing, has the wrong mode, is not a key file or is damaged.
    pub fn load(path: &Path) -> Result<Self, KeyError> {
        let disk = |source| KeyError::Disk { action: "read", path: path.to_owned(), source };
        let file = File::open(path).map_err(disk)?;
        // Check the open file, because the path may name another file by now.
        let mode = file.metadata().map_err(disk)?.mode() & 0o7777;
        if mode & 0o177 != 0 {
            return Err(KeyError::Mode { path: path.to_owned(), mode });
        }
        let mut bytes = Vec::new();
        file.take(limits::KEY_FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).map_err(disk)?;
        Self::decode(&bytes, path).or_else(|error| {
            as_written(&bytes).iter().find_map(|bytes| Self::decode(bytes, path).ok()).ok_or(error)
        })
    }

    fn decode(bytes: &[u8], path: &Path) -> Result<Self, KeyError> {
        let body: KeyBody = sustain_proto::decode(FORMAT, bytes)
            .map_err(|source| KeyError::Format { path: path.to_owned(), source })?;
        if public_half(&body.secret) != Some(body.public) {
            return Err(KeyError::Damaged { path: path.to_owned() });
        }
        Ok(Self { secret: body.secret, public: body.public })
    }

    /// The private key in the format that TLS expects.
    pub(crate) fn private_der(&self) -> PrivateKeyDer<'static> {
        let mut document = PKCS8_PREFIX.to_vec();
        document.extend_from_slice(&self.secret);
        PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(document))
    }

    /// A self-signed certificate. Peers use only its public key.
    pub(crate) fn certificate(&self) -> Result<CertificateDer<'static>, rcgen::Error> {
        let PrivateKeyDer::Pkcs8(document) = self.private_der() else {
            return Err(rcgen::Error::CouldNotParseKeyPair);
        };
        let pair = rcgen::KeyPair::from_pkcs8_der_and_sign_algo(&document, &rcgen::PKCS_ED25519)?;
        let mut parameters = rcgen::CertificateParams::new(Vec::new())?;
        parameters.distinguished_name = rcgen::DistinguishedName::new();
        parameters.distinguished_name.push(rcgen::DnType::CommonName, "sustain node");
        Ok(parameters.self_signed(&pair)?.der().clone())
    }

    /// The key pair, for signing. `None` if the public key does not belong to the private one.
    pub(crate) fn pair(&self) -> Option<Ed25519KeyPair> {
        Ed25519KeyPair::from_seed_and_public_key(&self.secret, &self.public).ok()
    }

    /// The private key, for signing.
    pub fn secret(&self) -> &[u8; 32] {
        &self.secret
    }

    /// Derives a secret for one purpose. It is stable across restarts.
    pub(crate) fn derive(&self, purpose: &str) -> [u8; 32] {
        blake3::derive_key(purpose, &self.secret)
    }
}

/// What a key file may have been before it was copied as text: without a byte order mark and surrounding white space,
/// and with or without its CRLF pairs turned back into LF. The public key tells whether a guess is right.
fn as_written(bytes: &[u8]) -> Vec<Vec<u8>> {
    let copied = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes).trim_ascii_start();
    let is_kept = |at: &usize| !copied[*at..].starts_with(b"\r\n");
    let unix: Vec<u8> = (0..copied.len()).filter(is_kept).map(|at| copied[at]).collect();
    let trimmed = |bytes: &[u8]| {
        let (key, rest) = bytes.split_at_checked(FILE_BYTES)?;
        rest.trim_ascii().is_empty().then(|| key.to_vec())
    };
    [copied, &unix].into_iter().filter_map(trimmed).collect()
}

/// A random number from the system's generator.
pub fn random() -> Result<u64, StartError> {
    let mut bytes = [0_u8; 8];
    SystemRandom::new().fill(&mut bytes).map_err(|_| StartError::Random)?;
    Ok(u64::from_le_bytes(bytes))
}

fn public_half(secret: &[u8; 32]) -> Option<[u8; 32]> {
    let pair = Ed25519KeyPair::from_seed_unchecked(secret).ok()?;
    pair.public_key().as_ref().try_into().ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_saved_key_loads_and_only_its_owner_can_read_it() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("node.key");
        let key = NodeKey::generate().unwrap();
        key.save(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!(NodeKey::load(&path).unwrap().node_id(), key.node_id());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1, "no temporary file is left");
        assert!(!format!("{key:?}").contains(&format!("{:02x}{:02x}", key.secret[0], key.secret[1])));
    }

    #[test]
    fn an_existing_file_is_never_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("node.key");
        fs::write(&path, "precious").unwrap();
        let error = NodeKey::generate().unwrap().save(&path).unwrap_err();
        assert!(matches!(error, KeyError::Exists { .. }), "{error}");
        assert_eq!(fs::read(&path).unwrap(), b"precious");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_key_that_others_may_read_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("node.key");
        NodeKey::generate().unwrap().save(&path).unwrap();
        for mode in [0o640, 0o604, 0o660, 0o700, 0o644] {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            let error = NodeKey::load(&path).unwrap_err();
            assert!(error.to_string().contains(&format!("{mode:04o}")), "{error}");
            assert_eq!(error.kind(), ErrorKind::Refused);
        }
    }

    #[test]
    fn a_damaged_key_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("node.key");
        NodeKey::generate().unwrap().save(&path).unwrap();
        let whole = fs::read(&path).unwrap();
        for position in 0..whole.len() {
            let mut bytes = whole.clone();
            bytes[position] ^= 1;
            fs::write(&path, &bytes).unwrap();
            assert_eq!(NodeKey::load(&path).unwrap_err().kind(), ErrorKind::Corrupt, "byte {position}");
            fs::write(&path, &whole[..position]).unwrap();
            assert_eq!(
                NodeKey::load(&path).unwrap_err().kind(),
                ErrorKind::Corrupt,
                "truncated at {position}"
            );
        }
        fs::remove_file(&path).unwrap();
        assert_eq!(NodeKey::load(&path).unwrap_err().kind(), ErrorKind::NotFound);
    }

    #[test]
    fn a_key_that_was_copied_as_text_loads() {
        let directory = tempfile::tempdir().unwrap();
        let (path, secret) = (directory.path().join("node.key"), [b'\n'; 32]);
        let key = NodeKey { secret, public: public_half(&secret).unwrap() };
        key.save(&path).unwrap();
        let whole = fs::read(&path).unwrap();
        let crlf = whole.split(|byte| *byte == b'\n').collect::<Vec<_>>().join(&b"\r\n"[..]);
        for body in [whole, crlf] {
            fs::write(&path, [b"\xef\xbb\xbf ", &body[..], b" \r\n"].concat()).unwrap();
            assert_eq!(NodeKey::load(&path).unwrap().node_id(), key.node_id());
        }
    }

    #[test]
    fn the_certificate_carries_the_node_id() {
        let key = NodeKey::generate().unwrap();
        let certificate = key.certificate().unwrap();
        assert_eq!(crate::net::tls::node_of(&certificate), Some(key.node_id()));
    }
}
