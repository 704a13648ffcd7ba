//! Erases the secrets of a node that has been removed.
//!
//! A secret file goes only if a remaining member proves that it has the same secrets, because it may be the last copy.
//! The store stays. Its services' keys are encrypted under the cluster's secret, so a recovery file still opens it.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use sustain_gossip::{Departure, NodeKey, SecretFile};
use sustain_node::ArchiveSettings;
use sustain_node::config::{Config, load_secrets};

/// Erases what it can if the node's roster has its removal, and describes that. The node must not be running.
pub(super) async fn run(config: &Config) -> Option<String> {
    let own = config.own()?;
    let key = NodeKey::load(&config.key_file).ok().filter(|key| key.node_id() == own.id)?;
    let others = config.nodes.iter().filter(|node| node.id != own.id);
    let configured = others.map(|node| (node.id, node.details())).collect();
    let departure = Departure::load(key, own.details(), configured, &config.roster_file()).ok()??;

    let of_services = config.services.iter().filter_map(|service| service.secret_file.as_ref());
    let secret_paths: BTreeSet<&PathBuf> = config.secret_file.iter().chain(of_services).collect();
    let read = |path: &Path| Some(SecretFile::new(load_secrets(path).ok()?, &path.metadata().ok()?));
    let (paths, files): (Vec<&PathBuf>, Vec<SecretFile>) =
        secret_paths.iter().filter_map(|path| Some((*path, read(path)?))).unzip();
    let is_copied = departure.find_copies(config.listen.unwrap_or(own.address), &files).await;

    let mut sentences = vec![format!("this node was removed from the cluster by {}", departure.by)];
    for path in secret_paths.into_iter().filter(|path| path.exists()) {
        if paths.iter().zip(&is_copied).any(|(read, is_copied)| *read == path && *is_copied) {
            sentences.push(erase_and_describe(path));
        } else {
            sentences.push(format!(
                "it keeps {}, because no member has proved that it has a copy; start the node again while one runs, \
                 or delete the file yourself",
                path.display()
            ));
        }
    }
    // The last holder of the cluster's secret may have to recover from the archive.
    let credentials = ArchiveSettings::path(config);
    if credentials.exists() && config.secret_file.as_ref().is_none_or(|path| !path.exists()) {
        sentences.push(erase_and_describe(&credentials));
    }
    Some(sentences.join("; "))
}

fn erase_and_describe(path: &Path) -> String {
    match erase(path) {
        Ok(()) => format!("it has erased {}", path.display()),
        Err(error) => format!("it cannot erase {}: {error}", path.display()),
    }
}

/// Removes a file, and then overwrites its contents unless another name has them too.
fn erase(path: &Path) -> io::Result<()> {
    let path = fs::canonicalize(path)?;
    // A read-only file can still be removed.
    let file = File::options().write(true).open(&path).ok();
    fs::remove_file(&path)?;
    File::open(path.parent().unwrap_or(&path))?.sync_all()?;
    let Some(mut file) = file else { return Ok(()) };
    let metadata = file.metadata()?;
    if metadata.nlink() == 0 {
        io::copy(&mut io::repeat(0).take(metadata.len()), &mut file)?;
        file.sync_all()?;
    }
    Ok(())
}
