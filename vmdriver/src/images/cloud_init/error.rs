//! Errors in SSH keys and user-data. No message contains the input, which may be secret.

use std::io;

use sustain_proto::human::{NotText, Size};

/// Why a seed cannot be built. `origin` names the file or option that the input came from.
#[derive(Debug, thiserror::Error)]
pub enum SeedError {
    /// A file cannot be read.
    #[error("cannot read {origin}")]
    Read {
        /// The file.
        origin: String,
        /// The underlying error.
        source: io::Error,
    },
    /// The input is too large.
    #[error("{origin} exceeds the limit of {}", Size(*bytes_max as u64))]
    TooLarge {
        /// The input.
        origin: String,
        /// The limit.
        bytes_max: usize,
    },
    /// The input is not text.
    #[error("cannot read {origin}")]
    NotText {
        /// The input.
        origin: String,
        /// The position.
        source: NotText,
    },
    /// A private key was given in place of a public one.
    #[error("{origin} is a private key, which must stay on your machine")]
    PrivateKey {
        /// The input.
        origin: String,
    },
    /// The input has no key.
    #[error("{origin} contains no SSH public key")]
    NoKey {
        /// The input.
        origin: String,
    },
    /// A line is not a usable public key.
    #[error("line {line} of {origin} is not an SSH public key: {reason}")]
    InvalidKey {
        /// The input.
        origin: String,
        /// The line, counted from 1.
        line: usize,
        /// What is wrong.
        reason: &'static str,
    },
    /// cloud-init would ignore the user-data.
    #[error("cloud-init would ignore {origin}: {reason}")]
    Ignored {
        /// The input.
        origin: String,
        /// Why.
        reason: String,
    },
    /// The file system cannot be built.
    #[error("cannot build the cloud-init seed")]
    Build(#[source] io::Error),
}

impl SeedError {
    /// The next step.
    #[must_use]
    pub fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::PrivateKey { .. } => {
                "use the matching .pub file; `ssh-keygen -y -f PRIVATE_KEY_FILE` prints the public key"
            }
            Self::NoKey { .. } | Self::InvalidKey { .. } => {
                "a public key is one line such as `ssh-ed25519 AAAA... comment`, usually in ~/.ssh/id_ed25519.pub; \
                 `ssh-keygen` creates one"
            }
            Self::NotText { .. } => "save the file as UTF-8 text",
            Self::Ignored { .. } => "`cloud-init schema --config-file FILE` checks a cloud-config file",
            Self::Read { .. } | Self::TooLarge { .. } | Self::Build(_) => return None,
        };
        Some(hint.to_owned())
    }
}
