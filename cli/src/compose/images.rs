//! Fetches images with skopeo. Only the image reaches the guest, and never a credential.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;
use sustain_node::internal::exit;
use sustain_node::operations::Failure;

use super::host::{COPY_TIMEOUT, Host, QUERY_TIMEOUT, cannot};

/// The guest names each image by its ID in this repository, so loading one never changes what a running version uses.
const REPOSITORY: &str = "sustain.invalid/image";

pub(super) struct Image {
    pub(super) reference: String,
    /// The hash of the image's configuration, which covers its layers.
    pub(super) id: String,
    /// Where the image is, in skopeo's syntax.
    source: String,
    config: Value,
}

/// Finds each image in the first archive that has it, or else in its registry.
pub(super) fn resolve(
    host: &Host,
    references: &BTreeSet<&str>,
    archives: &[PathBuf],
) -> Result<BTreeMap<String, Image>, Failure> {
    let mut images = BTreeMap::new();
    for (number, archive) in archives.iter().enumerate() {
        if !archive.metadata().map_err(cannot("read", archive))?.is_file() {
            return Err(Failure::new(exit::USAGE, format!("{} is not a regular file", archive.display())));
        }
        // skopeo's syntax allows no colon in a path.
        let link = format!("archive-{number}");
        let linked =
            archive.canonicalize().and_then(|path| std::os::unix::fs::symlink(path, host.path(&link)));
        linked.map_err(cannot("link to", archive))?;
        let mut errors = Vec::new();
        for reference in references {
            let inspect = |format| Image::inspect(host, reference, format!("{format}:{link}:{reference}"));
            match inspect("docker-archive").or_else(|failure| inspect("oci-archive").map_err(|_| failure)) {
                Ok(image) => {
                    images.entry(image.reference.clone()).or_insert(image);
                }
                Err(failure) if failure.exit_code == exit::INTERRUPTED => return Err(failure),
                Err(failure) => errors.push(failure.error),
            }
        }
        if errors.len() == references.len() {
            let what =
                format!("{} has none of the application's images:\n{}", archive.display(), errors.join("\n"));
            return Err(Failure::new(exit::FAILURE, what)
                .with_hint("`docker save -o FILE NAME:TAG` writes an archive"));
        }
    }
    for reference in references {
        if !images.contains_key(*reference) {
            host.say(&format!("looking up {reference}"));
            let image = Image::inspect(host, reference, registry_source(reference))?;
            images.insert(image.reference.clone(), image);
        }
    }
    images.values().try_for_each(Image::check_platform)?;
    Ok(images)
}

/// Docker ignores the tag of a reference that has a digest, and skopeo refuses it.
fn registry_source(reference: &str) -> String {
    if let Some((tagged, digest)) = reference.split_once('@') {
        if let Some((name, _)) = tagged.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')) {
            return format!("docker://{name}@{digest}");
        }
    }
    format!("docker://{reference}")
}

fn skopeo(host: &Host) -> Command {
    let mut command = Command::new("skopeo");
    command.current_dir(host.path("")).args(["--tmpdir=.", "--override-os=linux", "--override-arch=amd64"]);
    let own = host.home.join(".docker");
    match std::env::var_os("DOCKER_CONFIG").map(std::path::absolute) {
        Some(Ok(named)) => command.env("DOCKER_CONFIG", named),
        _ if own.join("config.json").exists() => command.env("DOCKER_CONFIG", own),
        _ => &mut command,
    };
    command
}

impl Image {
    fn inspect(host: &Host, reference: &str, source: String) -> Result<Self, Failure> {
        let what = format!("cannot find the image {reference}");
        let printed =
            host.run(skopeo(host).args(["inspect", "--config", "--raw", &source]), QUERY_TIMEOUT, &what)?;
        let config = serde_json::from_str(&printed.data).map_err(|error| {
            Failure::new(exit::FAILURE, format!("{reference} has no valid configuration: {error}"))
        })?;
        let id = super::short_id(blake3::hash(printed.data.as_bytes()));
        Ok(Self { reference: reference.to_owned(), id, source, config })
    }

    fn check_platform(&self) -> Result<(), Failure> {
        let part = |key: &str| self.config[key].as_str().unwrap_or("unknown");
        let platform = format!("{}/{}", part("os"), part("architecture"));
        if matches!(platform.as_str(), "linux/amd64" | "linux/386") {
            return Ok(());
        }
        Err(Failure::new(
            exit::USAGE,
            format!("{} is for {platform}, and the guest is linux/amd64", self.reference),
        ))
    }

    pub(super) fn name_in_guest(&self) -> String {
        format!("{REPOSITORY}:{}", self.id)
    }

    /// Returns an archive for `docker load`. Only the first call fetches it.
    pub(super) fn fetch(&self, host: &Host) -> Result<PathBuf, Failure> {
        let path = host.path(&self.id);
        if path.exists() {
            return Ok(path);
        }
        host.say(&format!("fetching {}", self.reference));
        let copy = format!("docker-archive:{}:{}", self.id, self.name_in_guest());
        let arguments = ["copy", "--quiet", "--remove-signatures", "--retry-times=3", &self.source, &copy];
        host.run(skopeo(host).args(arguments), COPY_TIMEOUT, &format!("cannot fetch {}", self.reference))?;
        if Self::inspect(host, &self.reference, copy)?.config["rootfs"]["diff_ids"]
            != self.config["rootfs"]["diff_ids"]
        {
            return Err(Failure::new(
                exit::FAILURE,
                format!("{} changed while it was fetched", self.reference),
            )
            .with_hint("run the command again"));
        }
        Ok(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_replaces_the_tag_but_not_the_port() {
        assert_eq!(registry_source("host:5000/a:1@sha256:f"), "docker://host:5000/a@sha256:f");
        assert_eq!(registry_source("host:5000/a@sha256:f"), "docker://host:5000/a@sha256:f");
        assert_eq!(registry_source("a:1"), "docker://a:1");
    }
}
