//! Detects a `~` that no shell has expanded, as in `--dir=~/cluster` or in a configuration.
//!
//! `snapctl` does not expand it, because the daemon and its operator have different home directories. An existing
//! directory named `~` stays usable, because it may hold a node's store.

use std::path::{Path, PathBuf};

use clap::ArgMatches;
use sustain_node::config::Config;
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::human::quoted_path;

/// Fails if the path leads through a directory named `~` that does not exist.
pub(crate) fn check(path: &Path) -> Result<(), Failure> {
    let is_missing = |part: &Path| matches!(part.try_exists(), Ok(false));
    if path.ancestors().any(|part| part.ends_with("~") && is_missing(part)) {
        let what = format!("the `~` in {} does not stand for a home directory", quoted_path(path));
        return Err(Failure::new(exit::USAGE, what).with_hint("write the full path"));
    }
    Ok(())
}

/// Checks every argument that is a path.
pub(crate) fn check_arguments(matches: &ArgMatches) -> Result<(), Failure> {
    for id in matches.ids() {
        if let Ok(Some(mut paths)) = matches.try_get_many::<PathBuf>(id.as_str()) {
            paths.try_for_each(|path| check(path))?;
        }
    }
    matches.subcommand().map_or(Ok(()), |(_, matches)| check_arguments(matches))
}

/// Checks the paths of a node that is about to start. A path that the node can run without only causes a warning.
pub(crate) fn check_node(node: &Config) -> Result<(), Failure> {
    for path in [&node.key_file, &node.store, &node.admin_socket, &node.run] {
        check(path)?;
    }
    let mut paths = vec![node.secret_file.clone(), node.notify.first().map(PathBuf::from)];
    for service in node.file_services() {
        let config = service.config;
        paths.extend([service.hardware.cloud_init_seed, service.hardware.iso, config.secret_file]);
        paths.push(config.hook.first().map(PathBuf::from));
        paths.push(config.command.map(|command| command.folder));
        paths.push(config.probe.and_then(|probe| probe.command));
        if let Some(vm) = config.vm {
            paths.extend([vm.kernel, vm.initramfs, vm.disk]);
        }
    }
    for failure in paths.iter().flatten().filter_map(|path| check(path).err()) {
        tracing::warn!("{}; write the full path in the configuration", failure.error);
    }
    Ok(())
}
