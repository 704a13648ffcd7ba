//! Measures an application's containers, volumes and mounted folders in its newest snapshot, without the guest.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde::Serialize;
use sustain_inspect::{FileSystem, summarize};
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;

use super::docker::{CONTAINERS, Docker};
use super::history::{History, if_present};
use super::source::read_file;
use crate::commands::archive::source::ArchiveSource;
use crate::output::Output;
use crate::target::Selection;

/// The directories in which Docker's driver `overlay2` names each container's own layer, and keeps it.
const LAYER_NAMES: &str = "/data/docker/image/overlay2/layerdb/mounts";
const LAYERS: &str = "/data/docker/overlay2";
const LAYER_NAME_BYTES_MAX: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum PartKind {
    Container,
    Volume,
    Mount,
}

/// A part of an application.
#[derive(Debug, Serialize)]
pub(crate) struct Part {
    pub(crate) kind: PartKind,
    pub(crate) name: String,
    /// Docker's ID for a container.
    #[serde(skip)]
    pub(crate) id: String,
    /// The space on the guest's disk. That of a container is its log and its files outside mounts, without its image.
    pub(crate) disk_bytes: u64,
    pub(crate) files: u64,
    /// The memory of a running container, without the cache of files that it has not used recently.
    pub(crate) memory_bytes: Option<u64>,
}

fn part(files: &FileSystem<'_>, kind: PartKind, name: &str, paths: &[PathBuf]) -> Result<Part, Failure> {
    let mut part =
        Part { kind, name: name.to_owned(), id: String::new(), disk_bytes: 0, files: 0, memory_bytes: None };
    for path in paths {
        if let Some(summary) = if_present(summarize(files, path))? {
            part.disk_bytes = part.disk_bytes.saturating_add(summary.allocated_bytes);
            part.files += summary.files;
        }
    }
    Ok(part)
}

fn read(files: &FileSystem<'_>) -> Result<Vec<Part>, Failure> {
    let docker = Docker::read(files)?;
    let mut parts = Vec::new();
    for container in &docker.containers {
        let name_file = Path::new(LAYER_NAMES).join(&container.id).join("mount-id");
        let layer = read_file(files, &name_file, LAYER_NAME_BYTES_MAX)?;
        let mut paths = vec![Path::new(CONTAINERS).join(&container.id)];
        paths.extend(layer.map(|name| format!("{LAYERS}/{}/diff", String::from_utf8_lossy(&name)).into()));
        parts.push(Part {
            id: container.id.clone(),
            ..part(files, PartKind::Container, &container.name, &paths)?
        });
    }
    for (name, top) in docker.volumes.iter().filter(|(_, top)| top.is_some()) {
        parts.push(part(files, PartKind::Volume, name, top.as_slice())?);
    }
    let mounts =
        BTreeSet::from_iter(docker.containers.iter().flat_map(|container| container.mounts.values()));
    for path in
        mounts.into_iter().filter(|path| !docker.volumes.values().flatten().any(|top| path.starts_with(top)))
    {
        let Some((container, inner)) = docker.inner(path) else { continue };
        let name = format!("{container}:{}", inner.display());
        parts.push(part(files, PartKind::Mount, &name, std::slice::from_ref(path))?);
    }
    Ok(parts)
}

/// Lists the parts of an application, without their memory.
pub(crate) fn parts(
    service: &ServiceName,
    selection: &Selection,
    output: &Output,
) -> Result<Vec<Part>, Failure> {
    History::of(service, &ArchiveSource::default(), selection, output, |history| {
        history.newest(&|files| read(files))
    })
}
