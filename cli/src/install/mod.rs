//! Makes this machine a node that systemd runs.
//!
//! A command writes a node's files to [`Installation::directory`], as it would to any other directory. The
//! installation then moves the configuration to `/etc`, gives the rest to the daemon's user, and starts the unit.

mod addresses;
mod handoff;
mod layout;
mod options;
mod systemd;

use std::fs;
use std::io;
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde::Serialize;
use sustain_node::config::{self, Config};
use sustain_node::exit;
use sustain_node::operations::Failure;

pub(crate) use addresses::{Addresses, parse_host};
pub(crate) use handoff::Handoff;
use layout::USER;
pub(crate) use layout::{CONFIG, STATE};
pub(crate) use options::{Allowed, NodeOptions, PORT, machine_name, parse_address};
use sustain_base::{Access, error_chain, replace_shared_file};
use walkdir::WalkDir;

/// An installation in progress.
#[derive(Debug)]
pub(crate) struct Installation {
    options: NodeOptions,
}

/// A node that is running and starts at boot.
#[derive(Debug, Serialize)]
pub(crate) struct Started {
    /// Its configuration file.
    pub(crate) config: PathBuf,
    /// The URL of its status page.
    pub(crate) status_page: Option<String>,
}

impl Installation {
    /// Checks that this machine can become a node. Changes nothing.
    pub(crate) fn begin(options: &NodeOptions) -> Result<Self, Failure> {
        check_host(rustix::process::geteuid().is_root(), sd_notify::booted().unwrap_or(false))?;
        if Path::new(CONFIG).symlink_metadata().is_ok() {
            return Err(Failure::new(
                exit::FAILURE,
                format!("this machine is a node already: {CONFIG} exists"),
            )
            .with_hint(format!(
                "`sudo systemctl enable --now sustain` starts it; to replace it, stop it and move \
                     /etc/sustain and {STATE} away"
            )));
        }
        systemd::check()?;
        if let Some(address) = options.http() {
            TcpListener::bind(address).map_err(|error| {
                Failure::new(
                    exit::FAILURE,
                    format!("cannot listen on {address} for the status page: {error}"),
                )
                .with_hint("choose another address with --http, or pass --http off")
            })?;
        }
        Ok(Self { options: options.clone() })
    }

    /// The directory for the node's files, including `config.toml`. It may not exist yet.
    pub(crate) fn directory(&self) -> &'static Path {
        Path::new(STATE)
    }

    /// Refuses a directory in which a node has run, and an address on which a new node could not listen.
    pub(crate) fn check_new_node(&self, addresses: &Addresses) -> Result<(), Failure> {
        if ["store", "config.toml"].iter().any(|name| self.directory().join(name).exists()) {
            return Err(Failure::new(exit::FAILURE, format!("{STATE} contains the data of an earlier node"))
                .with_hint(format!("restore its configuration as {CONFIG}, or move the directory away")));
        }
        addresses.check()
    }

    /// Installs the configuration and starts the node.
    pub(crate) fn finish(self) -> Result<Started, Failure> {
        self.configure()?;
        self.start()
    }

    /// Gives the directory to the daemon's user, and moves its configuration to [`CONFIG`].
    pub(crate) fn configure(&self) -> Result<(), Failure> {
        let (directory, staged) = (self.directory(), self.directory().join("config.toml"));
        let text = fs::read_to_string(&staged).map_err(failed("read", &staged))?;
        let text = layout::installed_config(&text, &self.options)?;
        let parsed = config::parse(&text, Path::new(CONFIG));
        parsed.map_err(|error| Failure::new(exit::FAILURE, error_chain(&error)))?;
        let owner = systemd::prepare()?;
        fs::set_permissions(directory, fs::Permissions::from_mode(0o700))
            .and_then(|()| give_tree(&directory.canonicalize()?, owner))
            .map_err(failed("change the owner of", directory))?;
        write_file(Path::new(CONFIG), text.as_bytes(), 0o644)?;
        fs::remove_file(&staged).map_err(failed("remove", &staged))
    }

    /// Enables the unit, and waits until the node is ready.
    pub(crate) fn start(self) -> Result<Started, Failure> {
        systemd::enable_and_start()?;
        let status_page = self.options.http().map(|address| format!("http://{address}/"));
        Ok(Started { config: CONFIG.into(), status_page })
    }
}

impl Started {
    /// Describes the node in complete lines.
    pub(crate) fn describe(&self) -> String {
        let page = self.status_page.as_ref().map(|url| format!("status page: {url}\n")).unwrap_or_default();
        let config = self.config.display();
        format!("the node is running as sustain.service and starts at boot\nconfiguration: {config}\n{page}")
    }
}

fn check_host(is_root: bool, has_systemd: bool) -> Result<(), Failure> {
    let by_hand = "pass --dir DIR to write the node's files there, and start it with `snapctl node`";
    match (is_root, has_systemd) {
        (true, true) => Ok(()),
        (_, false) => {
            Err(Failure::new(exit::USAGE, "installing a node requires systemd, which is not running here")
                .with_hint(by_hand))
        }
        (false, true) => Err(Failure::new(exit::USAGE, "installing a node requires root")
            .with_hint(format!("run the command with sudo, or {by_hand}"))),
    }
}

/// Whether this command runs as root, while the node runs as the confined user that [`Installation`] set up.
pub(crate) fn is_root_at_installed_node(config: &Config) -> bool {
    let is_daemons = |key: fs::Metadata| systemd::user().is_ok_and(|(uid, _)| uid == key.uid());
    rustix::process::geteuid().is_root()
        && config.key_file.starts_with(STATE)
        && config.key_file.metadata().is_ok_and(is_daemons)
}

/// Replaces this process with the same command run by the daemon's user, if root started the installed node by hand.
/// The node would otherwise create files that it cannot read when systemd starts it.
pub(crate) fn switch_to_daemon_user(config: &Config) -> Result<(), Failure> {
    if !is_root_at_installed_node(config) {
        return Ok(());
    }
    let error = Command::new("setpriv")
        .args(["--reuid", USER, "--regid", USER, "--init-groups"])
        .args(["--inh-caps=+net_bind_service", "--ambient-caps=+net_bind_service", "--"])
        .arg(std::env::current_exe().map_err(failed("find", Path::new("snapctl")))?)
        .args(std::env::args_os().skip(1))
        .env("HOME", STATE)
        .exec();
    Err(Failure::new(exit::FAILURE, format!("cannot run setpriv to become the user {USER}: {error}"))
        .with_hint("start the node with `systemctl start sustain`"))
}

/// Changes the owner of a tree, without following symbolic links.
pub(crate) fn give_tree(top: &Path, (uid, gid): (u32, u32)) -> io::Result<()> {
    // A directory changes hands after its contents, so that the new owner cannot replace entries meanwhile.
    for entry in WalkDir::new(top).follow_root_links(false).contents_first(true) {
        lchown(entry?.path(), Some(uid), Some(gid))?;
    }
    Ok(())
}

/// Replaces a file atomically and durably. It and any new directory get their modes whatever the umask.
pub(crate) fn write_file(path: &Path, contents: impl io::Read, mode: u32) -> Result<(), Failure> {
    let directory = path.parent().unwrap_or(Path::new("/"));
    let write = || {
        if !directory.exists() {
            fs::create_dir_all(directory)?;
            fs::set_permissions(directory, fs::Permissions::from_mode(0o755))?;
        }
        replace_shared_file(path, contents, Access { mode, owner: None })
    };
    write().map_err(failed("write", path))
}

fn failed<'a>(action: &'a str, path: &'a Path) -> impl FnOnce(io::Error) -> Failure + 'a {
    move |error| Failure::new(exit::FAILURE, format!("cannot {action} {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_without_root_or_systemd_is_told_what_to_do() {
        assert!(check_host(true, true).is_ok());
        let refused = check_host(false, true).unwrap_err();
        assert!(refused.error.contains("root") && refused.hint.unwrap().contains("sudo"));
        // sudo would not help here.
        for is_root in [false, true] {
            let refused = check_host(is_root, false).unwrap_err();
            let hint = refused.hint.unwrap();
            assert!(refused.error.contains("systemd") && hint.contains("--dir") && !hint.contains("sudo"));
        }
    }
}
