//! Checks that the nodes can store what moves in, and that they may reach the application's file servers.

use std::fs::File;
use std::net::IpAddr;
use std::os::unix::fs::FileExt;

use sustain_node::config::ServiceSpec;
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_node::routes::{self, Host as Node};

use super::ports::Network;
use super::project::Project;
use crate::client::Client;
use crate::host::{Host, cannot};
use crate::text;
use crate::upload::tree::Tree;

/// A cluster of up to this many nodes needs each one to protect a service.
const INDISPENSABLE_MAX: usize = 3;

/// The number of samples from which the compression of a tree is estimated, and the size of each.
const SAMPLES: u64 = 1_024;
const SAMPLE_BYTES: usize = 64 << 10;

/// Adds warnings to the projects, and fails if they cannot work.
pub(crate) fn check(
    client: &Client,
    host: &Host,
    projects: &mut [Project],
    spec: &ServiceSpec,
) -> Result<(), Failure> {
    let nodes = client.get_within(routes::HOSTS, None)?;
    for project in projects.iter_mut().filter(|project| project.network == Network::Gateway) {
        check_shares(&nodes, project, spec)?;
    }
    let mounts = projects.iter().flat_map(|it| it.packed.values()).filter(|packed| !packed.is_unchanged);
    let mut sources = Vec::from_iter(mounts.map(|packed| (&packed.parcel.tree, packed.parcel.size().bytes)));
    let imports = projects.iter().flat_map(|project| project.imports.values());
    sources.extend(imports.map(|import| (&import.tree, import.size.bytes)));
    let mut bytes: u64 = sources.iter().map(|(_, bytes)| bytes).sum();
    if nodes.iter().all(|node| is_ample(node, bytes)) {
        return Ok(());
    }
    bytes = 0;
    for (tree, plain_bytes) in sources {
        bytes += compressed_bytes(host, tree, plain_bytes)?;
    }
    let warnings = check_space(&nodes, bytes)?;
    if let Some(last) = projects.last_mut() {
        last.translation.warnings.extend(warnings);
    }
    Ok(())
}

/// Whether a fifth of the node's room remains beside these bytes.
fn is_ample(node: &Node, bytes: u64) -> bool {
    node.room_bytes.is_none_or(|room_bytes| bytes <= room_bytes / 5 * 4)
}

fn check_space(nodes: &[Node], bytes: u64) -> Result<Vec<String>, Failure> {
    let mut warnings = Vec::new();
    for node in nodes.iter().filter(|node| !is_ample(node, bytes)) {
        let room_bytes = node.room_bytes.unwrap_or_default();
        let what = format!(
            "the data takes about {} after compression, and {} has room for {}",
            text::bytes(bytes),
            node.name,
            text::bytes(room_bytes)
        );
        if bytes > room_bytes && (node.is_own || nodes.len() <= INDISPENSABLE_MAX) {
            return Err(Failure::new(exit::USAGE, what).with_hint(
                "free space on that node, or leave a library on its server as an NFS or CIFS volume",
            ));
        }
        warnings.push(what);
    }
    Ok(warnings)
}

/// Estimates what a tree takes in a store, from evenly spaced samples.
fn compressed_bytes(host: &Host, tree: &Tree, plain_bytes: u64) -> Result<u64, Failure> {
    let stride = (plain_bytes / SAMPLES).max(SAMPLE_BYTES as u64);
    let mut buffer = vec![0; SAMPLE_BYTES];
    let mut offset = 0;
    let mut bytes = 0;
    tree.walk(&host.interrupt, &mut |entry| {
        let length = if entry.metadata.is_file() { entry.metadata.len() } else { 0 };
        // A sparse file can be far longer than all data together.
        let step = stride.max(length / SAMPLES);
        while offset < length {
            host.check_interrupt()?;
            let read = File::open(&entry.path).and_then(|file| file.read_at(&mut buffer, offset));
            let sample = &buffer[..read.map_err(cannot("read", &entry.path))?];
            let packed = zstd::bulk::compress(sample, 1).map_err(cannot("compress", &entry.path))?;
            bytes += step * packed.len().min(sample.len()) as u64 / sample.len().max(1) as u64;
            offset += step;
        }
        offset = (offset - length) % stride;
        Ok(())
    })?;
    Ok(bytes.min(plain_bytes))
}

/// Whether a server is certainly on a private network.
fn is_private(server: &str) -> bool {
    match server.parse() {
        Ok(IpAddr::V4(address)) => address.is_private() || address.is_link_local(),
        Ok(IpAddr::V6(address)) => address.is_unique_local() || address.is_unicast_link_local(),
        Err(_) => false,
    }
}

fn check_shares(nodes: &[Node], project: &mut Project, spec: &ServiceSpec) -> Result<(), Failure> {
    let is_outbound = spec.service.vm.as_ref().is_some_and(|vm| vm.outbound);
    let allow = "`snapctl allow outbound outbound-lan` on each node";
    for (volume, share) in &project.translation.shares {
        let server = &share.server;
        let is_forbidden = is_private(server) && nodes.iter().any(|node| node.is_own && !node.reaches_lan);
        if !is_outbound || is_forbidden {
            let what = format!("the guest may not connect to {server}, the server of the volume {volume}");
            let hint = format!("give the service --outbound, and run {allow}; --network lan needs neither");
            return Err(Failure::new(exit::USAGE, what).with_hint(hint));
        }
        for node in nodes.iter().filter(|node| !node.reaches_lan) {
            let warning = format!(
                "on {}, the guest cannot reach {server} if that is on its LAN; run {allow}",
                node.name
            );
            project.translation.warnings.push(warning);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use sustain_testkit::random::noise;

    use super::*;
    use crate::interrupt::Interrupt;
    use crate::output::Output;

    #[test]
    fn only_data_that_does_not_compress_enough_is_refused() {
        let host = Host::new(Interrupt::default(), Output::new(true)).unwrap();
        let node =
            |room_bytes| Node { name: "small".to_owned(), is_own: false, room_bytes, reaches_lan: false };
        let nodes = [node(Some(1 << 20)), node(None)];
        for (contents, fits) in [(noise(1, 2 << 20), false), (b"row ".repeat(1 << 19), true)] {
            std::fs::write(host.path("data"), contents).unwrap();
            let bytes = compressed_bytes(&host, &Tree::of(&host.path("data")).unwrap(), 2 << 20).unwrap();
            assert_eq!(check_space(&nodes, bytes).is_ok_and(|warnings| warnings.is_empty()), fits, "{bytes}");
        }
        assert!(check_space(&nodes, 2 << 20).is_err());
        assert_eq!(check_space(&nodes, 900 << 10).unwrap().len(), 1);
    }
}
