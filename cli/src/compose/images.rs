//! Fetches images with skopeo. Only the image reaches the guest, and never a credential.

use std::path::PathBuf;
use std::process::Command;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use sustain_node::exit;
use sustain_node::operations::Failure;

use crate::host::{COPY_TIMEOUT, Host, QUERY_TIMEOUT};

/// The guest names each image by its ID in this repository, so loading one never changes what a running version uses.
pub(super) const REPOSITORY: &str = "sustain.invalid/image";

/// The label in which an image names its version.
const VERSION_LABEL: &str = "org.opencontainers.image.version";
const VERSION_CHARS_MAX: usize = 40;

/// What the guest remembers of an image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Origin {
    /// The version that the image names, or else the day on which it was built, or else the beginning of its ID.
    pub(super) version: String,
    /// Whether an update without files looks for a newer one in its registry.
    pub(super) is_followed: bool,
    /// Whether it has a health check, or exposes a TCP port.
    pub(super) is_checked: bool,
}

impl Origin {
    /// The image's name without its digest, and its version.
    pub(super) fn describe(&self, reference: &str) -> String {
        let name = reference.split('@').next().unwrap_or_default();
        let text =
            if self.version.is_empty() { name.to_owned() } else { format!("{name} ({})", self.version) };
        text.replace(char::is_control, "")
    }
}

#[derive(Clone)]
pub(crate) struct Image {
    pub(super) reference: String,
    /// The hash of the image's configuration, which covers its layers.
    pub(super) id: String,
    /// Whether the reference has a digest that could not be checked.
    pub(super) is_unverified: bool,
    pub(super) origin: Origin,
    /// Where the image is, in skopeo's syntax, unless the guest has it.
    source: Option<String>,
    config: Value,
}

/// The parts of an image's name.
pub(super) struct Reference<'a> {
    pub(super) name: &'a str,
    pub(super) tag: &'a str,
    pub(super) digest: Option<&'a str>,
}

impl<'a> Reference<'a> {
    pub(super) fn parse(text: &'a str) -> Self {
        let tagged = text.split('@').next().unwrap_or_default();
        let digest = text.split_once('@').map(|(_, digest)| digest);
        let (name, tag) =
            tagged.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).unwrap_or((tagged, "latest"));
        Self { name, tag, digest }
    }

    /// The shortest form of the name, with the tag.
    pub(super) fn tagged(&self) -> String {
        let name = self.name.strip_prefix("docker.io/").unwrap_or(self.name);
        format!("{}:{}", name.strip_prefix("library/").unwrap_or(name), self.tag)
    }
}

/// Docker ignores the tag of a reference that has a digest, and skopeo refuses it.
fn registry_source(reference: &str) -> String {
    match Reference::parse(reference) {
        Reference { name, digest: Some(digest), .. } => format!("docker://{name}@{digest}"),
        _ => format!("docker://{reference}"),
    }
}

fn origin_of(config: &Value, id: &str) -> Origin {
    let settings = &config["config"];
    let day = config["created"].as_str().and_then(|time| time.get(..10));
    let version = settings["Labels"][VERSION_LABEL].as_str().filter(|it| !it.is_empty()).or(day);
    let version = version.or(id.get(..8)).unwrap_or_default();
    let test = &settings["Healthcheck"]["Test"][0];
    let mut ports = settings["ExposedPorts"].as_object().into_iter().flat_map(serde_json::Map::keys);
    Origin {
        version: version.chars().filter(char::is_ascii_graphic).take(VERSION_CHARS_MAX).collect(),
        is_followed: false,
        is_checked: (test.is_string() && test != "NONE") || ports.any(|port| !port.ends_with("/udp")),
    }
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
    pub(super) fn in_guest(reference: &str, id: &str, origin: Origin) -> Self {
        let reference = reference.to_owned();
        Self { reference, id: id.to_owned(), is_unverified: false, origin, source: None, config: Value::Null }
    }

    pub(super) fn in_registry(host: &Host, reference: &str) -> Result<Self, Failure> {
        host.say(&format!("looking up {reference}"));
        Self::inspect(host, reference, registry_source(reference))
    }

    pub(super) fn inspect(host: &Host, reference: &str, source: String) -> Result<Self, Failure> {
        let what = format!("cannot find the image {reference}");
        let arguments = ["inspect", "--config", "--raw", "--retry-times=3", &source];
        let printed = host.run(skopeo(host).args(arguments), QUERY_TIMEOUT, &what)?;
        let config = serde_json::from_str(&printed.data).map_err(|error| {
            Failure::new(exit::FAILURE, format!("{reference} has no valid configuration: {error}"))
        })?;
        let id = super::short_id(blake3::hash(printed.data.as_bytes()));
        let origin = origin_of(&config, &id);
        Ok(Self {
            reference: reference.to_owned(),
            id,
            is_unverified: false,
            origin,
            source: Some(source),
            config,
        })
    }

    /// The paths at which the image asks for a volume.
    pub(super) fn volumes(&self) -> impl Iterator<Item = &String> {
        self.config["config"]["Volumes"].as_object().into_iter().flat_map(serde_json::Map::keys)
    }

    pub(super) fn check_platform(&self) -> Result<(), Failure> {
        let part = |key: &str| self.config[key].as_str().unwrap_or("unknown");
        let platform = format!("{}/{}", part("os"), part("architecture"));
        if self.source.is_none() || matches!(platform.as_str(), "linux/amd64" | "linux/386") {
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
        let Some(source) = &self.source else {
            return Err(Failure::new(exit::FAILURE, format!("the guest no longer has {}", self.reference))
                .with_hint("run the command again, or give the image with --image-archive"));
        };
        host.say(&format!("fetching {}", self.reference));
        let copy = format!("docker-archive:{}:{}", self.id, self.name_in_guest());
        if let Err(failure) = self.copy(host, &[source, &copy]) {
            // Before version 1.14, skopeo cannot convert layers in zstd, but it can unpack them into a directory.
            let _ = std::fs::remove_file(&path);
            self.copy(host, &["--dest-decompress", source, "dir:unpacked"]).map_err(|_| failure)?;
            self.copy(host, &["dir:unpacked", &copy])?;
        }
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

    fn copy(&self, host: &Host, arguments: &[&str]) -> Result<(), Failure> {
        let mut command = skopeo(host);
        command.args(["copy", "--quiet", "--remove-signatures", "--retry-times=3"]).args(arguments);
        host.run(&mut command, COPY_TIMEOUT, &format!("cannot fetch {}", self.reference)).map(drop)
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
