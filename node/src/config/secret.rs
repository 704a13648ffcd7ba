//! Secret files: the cluster's shared one, and those of individual services.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use sustain_base::{Access, finish_file, replace_shared_file, sync_parent};
use sustain_proto::ServiceName;
use sustain_proto::human::decode_text;
use sustain_store::{ClusterKeys, Secrets, TooManySecrets};

use super::{Config, ServiceConfig};

/// An error from generating, saving or loading secrets.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    /// The system's random source failed.
    #[error("cannot generate a secret")]
    Random(#[from] sustain_store::Fault),
    /// The file would contain too many secrets.
    #[error(transparent)]
    TooMany(#[from] TooManySecrets),
    /// The file cannot be read or written.
    #[error("cannot use the secret file {path}")]
    File {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// Users other than the owner can access the file.
    #[error("the secret file {path} has mode {mode:03o}: others may read it (fix it with `chmod 600`)")]
    Mode {
        /// The file.
        path: PathBuf,
        /// Its mode.
        mode: u32,
    },
    /// The file is not a valid secret file.
    #[error("{path} is not a secret file: {reason}")]
    Format {
        /// The file.
        path: PathBuf,
        /// The format error.
        reason: &'static str,
    },
}

/// Maximum file size. A file with the maximum number of secrets has a third of it.
const FILE_BYTES_MAX: u64 = 4_096;

/// Writes a new file with mode 0600. Never overwrites an existing file.
///
/// # Errors
/// If the file exists or cannot be written.
pub fn save_secrets(path: &Path, secrets: &Secrets) -> Result<(), SecretError> {
    let failed = |source| SecretError::File { path: path.to_owned(), source };
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).map_err(failed)?;
    if let Err(error) = file.write_all(secrets.format().as_bytes()).and_then(|()| finish_file(&file)) {
        // An incomplete file must not be taken for a backup.
        let _ = fs::remove_file(path);
        return Err(failed(error));
    }
    sync_parent(path).map_err(failed)
}

/// Replaces a file atomically, with mode 0600 and its previous owner.
///
/// # Errors
/// If the file cannot be written, in which case it is unchanged.
pub fn replace_secrets(path: &Path, secrets: &Secrets) -> Result<(), SecretError> {
    let failed = |source| SecretError::File { path: path.to_owned(), source };
    let path = &fs::canonicalize(path).map_err(failed)?;
    let original = fs::metadata(path).map_err(failed)?;
    let access = Access { mode: 0o600, ..Access::of(&original) };
    replace_shared_file(path, secrets.format().as_bytes(), access).map_err(failed)
}

/// Reads a file that [`save_secrets`] wrote.
///
/// # Errors
/// If the file is unreadable, accessible to other users, or invalid.
pub fn load_secrets(path: &Path) -> Result<Secrets, SecretError> {
    let failed = |source| SecretError::File { path: path.to_owned(), source };
    let metadata = fs::metadata(path).map_err(failed)?;
    let mode = metadata.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        return Err(SecretError::Mode { path: path.to_owned(), mode });
    }
    let format = |reason| SecretError::Format { path: path.to_owned(), reason };
    if !metadata.is_file() {
        return Err(format("it is not a regular file"));
    }
    let mut bytes = Vec::new();
    fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(failed)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(format("it is too large"));
    }
    Secrets::parse(&decode_text(&bytes).map_err(|_| format("it is not text"))?).map_err(format)
}

/// Like [`load_secrets`], but returns `None` if the file does not exist.
fn load_if_present(path: &Path) -> Result<Option<Secrets>, SecretError> {
    match load_secrets(path) {
        Err(SecretError::File { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(None),
        loaded => loaded.map(Some),
    }
}

impl Config {
    /// Loads all secrets of this node. A service whose own secret file is missing has none.
    ///
    /// # Errors
    /// If a file is unreadable or accessible to other users.
    pub fn cluster_keys(&self) -> Result<ClusterKeys, SecretError> {
        let secrets = self.secret_file.as_deref().map(load_secrets).transpose()?;
        let mut services = BTreeMap::new();
        for service in &self.services {
            if let Some(path) = &service.secret_file {
                services.insert(service.name.clone(), load_if_present(path)?);
            }
        }
        Ok(ClusterKeys { secrets, services })
    }

    /// The secrets of one service, oldest first: all decrypt, and the newest encrypts. `None` if this node lacks
    /// them. They reveal nothing about other services.
    ///
    /// # Errors
    /// As [`Config::cluster_keys`], or if there are more secrets than a file may contain.
    pub fn secrets_of(&self, service: &ServiceName) -> Result<Option<Secrets>, SecretError> {
        let keys = self.cluster_keys()?;
        let derived = keys.secrets.map(|secrets| secrets.of_service(service));
        let own = keys.services.get(service).cloned();
        let (mut all, own) = match (derived, own) {
            (derived, None) => return Ok(derived),
            (None, Some(own)) => return Ok(own),
            (Some(_), Some(None)) => return Ok(None),
            (Some(derived), Some(Some(own))) => (derived, own),
        };
        own.iter().try_for_each(|secret| all.add(secret.clone()))?;
        Ok(Some(all))
    }
}

/// The reason that this node cannot encrypt or decrypt the service's data, if any.
#[must_use]
pub fn lacks_secret(config: &Config, service: &ServiceConfig) -> Option<String> {
    let consequence = "this node stores and replicates the encrypted snapshots, but cannot run the service";
    match (&service.secret_file, &config.secret_file) {
        (Some(path), _) if !path.exists() => {
            let copy = "copy it from a node that has it, mode 0600, and restart this one";
            Some(format!("the service's secret file {} is not here: {consequence}; {copy}", path.display()))
        }
        (None, None) => Some(format!("neither the node nor the service has a `secret-file`: {consequence}")),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use sustain_store::Secret;

    use super::*;

    #[test]
    fn secrets_round_trip_stay_private_and_are_never_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        let mut secrets = Secrets::one(Secret::generate().unwrap());
        save_secrets(&path, &secrets).unwrap();
        assert_eq!(load_secrets(&path).unwrap(), secrets);
        assert!(matches!(save_secrets(&path, &secrets), Err(SecretError::File { .. })));
        secrets.add(Secret::generate().unwrap()).unwrap();
        replace_secrets(&path, &secrets).unwrap();
        assert_eq!(load_secrets(&path).unwrap(), secrets);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        assert!(replace_secrets(&dir.path().join("other"), &secrets).is_err());
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        assert!(matches!(load_secrets(&path), Err(SecretError::Mode { mode: 0o640, .. })));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        fs::write(&path, "sustain-secret 1 00").unwrap();
        assert!(matches!(load_secrets(&path), Err(SecretError::Format { .. })));
    }
}
