//! The errors of the registry, and the hints that go with them.

use std::io;
use std::path::PathBuf;

use sustain_base::error_chain;
use sustain_proto::{CodecError, ServiceName};

use crate::config::SecretError;
use crate::exit;
use crate::failure::Failure;

/// An error from reading or changing service definitions.
#[derive(Debug, thiserror::Error)]
pub enum DefinitionError {
    /// The name is in use.
    #[error("the service {name} already exists")]
    Exists {
        /// The service.
        name: ServiceName,
    },
    /// The service is deleted, but not yet purged.
    #[error("the service {name} is deleted, and its data is still kept")]
    Deleted {
        /// The service.
        name: ServiceName,
    },
    /// Only a deleted service can be restored.
    #[error("the service {name} is not deleted")]
    NotDeleted {
        /// The service.
        name: ServiceName,
    },
    /// The cluster has no such definition.
    #[error("the cluster has no service {name}")]
    NotFound {
        /// The service.
        name: ServiceName,
    },
    /// The definition is no longer the version that the edit names.
    #[error("the service {name} was changed in the meantime")]
    Changed {
        /// The service.
        name: ServiceName,
    },
    /// Another edit of one of the cluster's settings has arrived during this one.
    #[error("the setting was changed in the meantime")]
    SettingChanged,
    /// A member may run a release that would ignore or refuse the setting.
    #[error("this setting needs version 0.5 on every node")]
    NotUpgraded,
    /// This node lacks the cluster secret.
    #[error("this node only stores data: without the cluster's secret it cannot change services or settings")]
    NoSecret,
    /// Too few members answered. Nothing was changed.
    #[error("this change needs a majority, but only {answered} of {members} members answer")]
    NoMajority {
        /// The members that answered, including this node.
        answered: usize,
        /// All members.
        members: usize,
    },
    /// The operation needs an answer from every member.
    #[error("not every member has answered: {}", names.join(", "))]
    Unanswered {
        /// The other members' names.
        names: Vec<String>,
    },
    /// The service has the maximum number of secrets.
    #[error("the service {name} has too many keys")]
    TooManyKeys {
        /// The service.
        name: ServiceName,
    },
    /// A limit would be exceeded.
    #[error("the limit of {max} {what} is exceeded")]
    Limit {
        /// The things counted.
        what: &'static str,
        /// The limit.
        max: usize,
    },
    /// A definition cannot be encoded.
    #[error(transparent)]
    Encoding(#[from] CodecError),
    /// The cluster secret cannot be read, or a new secret cannot be generated.
    #[error(transparent)]
    Secret(#[from] SecretError),
    /// A file of the registry cannot be read or written.
    #[error("cannot {action} {path}")]
    Disk {
        /// The operation that failed.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The node is not running.
    #[error("the node is starting or stopping")]
    Stopped,
}

impl From<DefinitionError> for Failure {
    fn from(error: DefinitionError) -> Self {
        use DefinitionError as E;
        let (code, hint) = match &error {
            E::Exists { name } => {
                (exit::USAGE, format!("choose another name, or change it with `snapctl service set {name}`"))
            }
            E::Deleted { name } => (
                exit::USAGE,
                format!(
                    "`snapctl service undelete {name}` restores it; `snapctl service delete {name} --purge` removes \
                     its data and frees the name"
                ),
            ),
            E::NotDeleted { .. } => (exit::USAGE, "`snapctl service ls` lists the services".to_owned()),
            E::NotFound { .. } => (exit::NOT_FOUND, "`snapctl service ls` lists the services".to_owned()),
            E::Changed { .. } => {
                (exit::BUSY, "check the service's settings, and run the command again".to_owned())
            }
            E::SettingChanged => (exit::BUSY, "run the command again".to_owned()),
            E::NotUpgraded => (exit::USAGE, "upgrade all nodes, and run `snapctl upgrade`".to_owned()),
            E::NoSecret => (exit::KEY, "run the command on a node that can run services".to_owned()),
            E::NoMajority { .. } => (
                exit::UNREACHABLE,
                "start the missing nodes (`snapctl status` names them); if they are lost for good or were reinstalled, \
                 `snapctl remove` them; `--force` proceeds without a majority"
                    .to_owned(),
            ),
            E::Unanswered { .. } => {
                (exit::UNREACHABLE, "start or upgrade them, or remove them with `snapctl remove`".to_owned())
            }
            E::TooManyKeys { name } => {
                (exit::USAGE, format!("remove the unused ones with `snapctl key forget {name}`"))
            }
            E::Stopped => (exit::UNREACHABLE, "run the command again when the node is running".to_owned()),
            E::Limit { .. } | E::Encoding(_) => return Self::new(exit::USAGE, error_chain(&error)),
            E::Secret(_) | E::Disk { .. } => return Self::new(exit::FAILURE, error_chain(&error)),
        };
        Self::new(code, error_chain(&error)).with_hint(hint)
    }
}
