//! Selects the target of a command: a standalone store or a daemon.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use sustain_base::{check_links, error_chain};
use sustain_node::config::{self, Config};
use sustain_node::definitions::StoredDefinitions;
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::human::decode_text;
use sustain_store::{Fault, KeySource, OpenError, Store, StoreOptions};

use crate::client::Client;
use crate::output::Output;

/// The global options `--store` and `--config`.
#[derive(Debug, Clone)]
pub(crate) struct Selection {
    /// `--store DIR`.
    pub(crate) store: Option<PathBuf>,
    /// Every `--config FILE`.
    pub(crate) config: Vec<PathBuf>,
}

/// The target of a command.
pub(crate) enum Target {
    /// A standalone store.
    Store(Store),
    /// A running node.
    Daemon(Client),
}

impl Selection {
    /// Opens the store or locates the daemon. Creates a missing store only if `create` is set.
    pub(crate) fn target(&self, create: bool) -> Result<Target, Failure> {
        match &self.store {
            Some(directory) => open_store(directory, create).map(Target::Store),
            None => Ok(Target::Daemon(Client::new(self.config_instead_of_store()?.admin_socket))),
        }
    }

    /// Opens the store or locates a running daemon. The store of a stopped node is read directly.
    pub(crate) fn running_target(&self, output: &Output) -> Result<Target, Failure> {
        match self.target(false)? {
            Target::Daemon(client) if !client.is_listening() => {
                let store = self.readable_store()?;
                output.message(
                    "warning: the node is not running; other nodes may have newer snapshots than its store",
                );
                Ok(Target::Store(store))
            }
            target => Ok(target),
        }
    }

    /// Loads the configuration for a command that accepts a store as well, and was given none.
    fn config_instead_of_store(&self) -> Result<Config, Failure> {
        if self.config.is_empty() && find_config().is_none() {
            return Err(Failure::new(exit::USAGE, "no store and no configuration given")
                .with_hint("name a store with --store DIR, or a node's configuration with --config FILE"));
        }
        Ok(self.load_config()?.1)
    }

    /// Opens the store for commands that read it directly, even if it belongs to a daemon.
    pub(crate) fn readable_store(&self) -> Result<Store, Failure> {
        match &self.store {
            Some(directory) => open_store(directory, false),
            None => store_of(&self.config_instead_of_store()?),
        }
    }

    /// Rejects both options, for commands that use neither.
    pub(crate) fn reject_options(&self, command: &str) -> Result<(), Failure> {
        let given = if self.store.is_some() { "--store" } else { "--config" };
        if self.store.is_none() && self.config.is_empty() {
            return Ok(());
        }
        Err(Failure::new(exit::USAGE, format!("`{command}` does not accept {given}"))
            .with_hint(format!("omit it; `snapctl {command} --help` lists the options")))
    }

    /// Rejects `--store`, for commands that need a configuration.
    fn reject_store(&self) -> Result<(), Failure> {
        match &self.store {
            None => Ok(()),
            Some(_) => {
                Err(Failure::new(exit::USAGE, "this command does not accept --store: it applies to a node")
                    .with_hint("name the node's configuration with --config FILE instead"))
            }
        }
    }

    /// Returns a client for the daemon.
    pub(crate) fn client(&self) -> Result<Client, Failure> {
        let (_, config) = self.load_config()?;
        Ok(Client::new(config.admin_socket))
    }

    /// Loads the configuration, unless none is given and this machine has none.
    pub(crate) fn config_if_any(&self) -> Result<Option<Config>, Failure> {
        if self.config.is_empty() && find_config().is_none() {
            return Ok(None);
        }
        Ok(Some(self.load_config()?.1))
    }

    /// Returns the configuration's path and contents.
    pub(crate) fn load_config(&self) -> Result<(PathBuf, Config), Failure> {
        self.reject_store()?;
        match self.config.as_slice() {
            [] => load(find_config().ok_or_else(|| {
                Failure::new(exit::USAGE, "no configuration given")
                    .with_hint(
                    "name a node's configuration with --config FILE, or in SUSTAIN_CONFIG; `sudo snapctl init` \
                     creates a cluster on this machine, and `sudo snapctl join TOKEN` joins one",
                )
            })?),
            [path] => load(path.clone()),
            _ => Err(Failure::new(exit::USAGE, "several configurations given").with_hint(
                "only `service add`, `service rm`, `service check` and `key change` accept several nodes",
            )),
        }
    }

    /// Loads all given configurations, or the default one. Rejects duplicates.
    pub(crate) fn load_configs(&self) -> Result<Vec<(PathBuf, Config)>, Failure> {
        if self.config.len() < 2 {
            return Ok(vec![self.load_config()?]);
        }
        let mut seen = BTreeSet::new();
        for path in &self.config {
            // A missing file is reported when it is read.
            if !seen.insert(path.canonicalize().unwrap_or_else(|_| path.clone())) {
                return Err(Failure::new(
                    exit::USAGE,
                    format!("the configuration {} is given twice", path.display()),
                )
                .with_hint("name each node's configuration once"));
            }
        }
        self.config.iter().map(|path| load(path.clone())).collect()
    }
}

/// Opens a node's store, whether or not the node is running.
pub(crate) fn store_of(config: &Config) -> Result<Store, Failure> {
    check_mounted(&config.store)?;
    let keys = config.cluster_keys();
    let keys = keys.map_err(|error| Failure::new(exit::FAILURE, error_chain(&error)))?;
    let (secrets, key) = (keys.secrets.clone(), KeySource::Cluster(keys));
    let store =
        Store::open(&config.store, StoreOptions { key, ..StoreOptions::default() }).map_err(|error| {
            let failure = Failure::of(&error, error.kind());
            match error {
                OpenError::NotFound { .. } => failure
                    .with_hint("the node creates it when it first starts: `snapctl node --config FILE`"),
                _ => failure,
            }
        })?;
    StoredDefinitions::read(&config.store, secrets.as_ref())?.unlock(&store);
    Ok(store)
}

/// Reads a configuration.
pub(crate) fn load(path: PathBuf) -> Result<(PathBuf, Config), Failure> {
    check_mounted(&path)?;
    let config = config::load(&path).map_err(|error| {
        Failure::new(exit::FAILURE, error_chain(&error))
            .with_hint("`snapctl init` writes configurations; docs/config.toml explains every key")
    })?;
    Ok((path, config))
}

/// Refuses a path that leads through a link into a disk that is not mounted.
pub(crate) fn check_mounted(path: &Path) -> Result<(), Failure> {
    check_links(path).map_err(|error| {
        Failure::new(exit::FAILURE, error.to_string()).with_hint("mount the disk, or correct the link")
    })
}

fn find_config() -> Option<PathBuf> {
    let home = std::env::var_os("HOME").map(|home| Path::new(&home).join(".config/sustain/config.toml"));
    let defaults = home.into_iter().chain([PathBuf::from("/etc/sustain/config.toml")]);
    if let Some(path) = std::env::var_os("SUSTAIN_CONFIG") {
        return Some(path.into());
    }
    defaults.into_iter().find(|path| path.exists())
}

fn open_store(directory: &Path, create: bool) -> Result<Store, Failure> {
    check_mounted(directory)?;
    let options = StoreOptions { create, ..StoreOptions::default() };
    if directory.metadata().is_ok_and(|found| !found.is_dir()) {
        return Err(Failure::new(
            exit::USAGE,
            format!("{} is not a store: it is not a directory", directory.display()),
        )
        .with_hint("name the directory of an existing or new store, such as --store ./states"));
    }
    Store::open(directory, options).map_err(|error| {
        let failure = Failure::of(&error, error.kind());
        match &error {
            OpenError::NotFound { .. } => failure.with_hint("the first `snapctl push` creates the store"),
            OpenError::ClusterKey { .. } => {
                failure.with_hint("name the node's configuration with --config instead of --store")
            }
            OpenError::Fault(Fault::Damaged { path, .. }) => failure.with_hint(hint_for_damaged(path)),
            OpenError::Fault(Fault::Busy { process: Some(process), .. }) => {
                failure.with_hint(format!("if it was stopped, `kill -CONT {process}` resumes it"))
            }
            OpenError::Fault(Fault::Disk { path, source, .. })
                if source.kind() == std::io::ErrorKind::PermissionDenied =>
            {
                failure.with_hint(format!(
                    "only the owner can use a store: run the command as the user who owns {}",
                    path.display()
                ))
            }
            OpenError::Foreign { .. } => failure.with_hint(
                "name the directory of a store, or an empty or missing one for `snapctl push` to create it \
                 in",
            ),
            _ => failure,
        }
    })
}

/// Advice for a damaged file that prevents the store from opening, so that `verify` cannot help.
fn hint_for_damaged(path: &Path) -> String {
    let directory = path.parent().and_then(Path::file_name);
    if directory.is_some_and(|name| name == "keys") {
        return "restore the key from a backup: the service cannot be read without it".to_owned();
    }
    let shown = path.display();
    match path.file_name().and_then(|name| name.to_str()) {
        Some("keys") => format!(
            "move {shown} away, create a directory in its place, and restore each service's key as \
             keys/SERVICE from its `snapctl key export` backup: keys cannot be regenerated"
        ),
        Some("packs" | "manifests") => {
            format!("move {shown} away and restore the directory from a backup: it cannot be rebuilt")
        }
        _ => format!("move {shown} away and run the command again: it is rebuilt from the other files"),
    }
}

/// Reads the text of a configuration file, to edit it.
pub(crate) fn read_config(path: &Path) -> Result<String, Failure> {
    let failed = |error: &dyn std::fmt::Display| {
        Failure::new(exit::FAILURE, format!("cannot read {}: {error}", path.display()))
    };
    decode_text(&std::fs::read(path).map_err(|error| failed(&error))?).map_err(|error| failed(&error))
}
