//! Builds images with this machine's Docker, Podman or Buildah, and takes existing ones from there.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::process::Command;

use clap::ValueEnum;
use sustain_node::exit;
use sustain_node::operations::Failure;

use super::translate::build::{Build, Dockerfile};
use crate::host::{COPY_TIMEOUT, Host, QUERY_TIMEOUT, cannot};

/// The number of lines that are shown of a failed build's messages.
const MESSAGE_LINES: usize = 40;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Builder {
    Docker,
    Podman,
    Buildah,
}

impl Builder {
    pub(super) const fn program(self) -> &'static str {
        match self {
            Self::Docker => "docker",
            Self::Podman => "podman",
            Self::Buildah => "buildah",
        }
    }

    /// Returns the first program that works. Docker's client is often installed without a running daemon.
    pub(super) fn find(host: &Host) -> Result<Self, Failure> {
        let mut errors = Vec::new();
        for builder in Self::value_variants() {
            let program = builder.program();
            match host.run(Command::new(program).args(["images", "--quiet"]), QUERY_TIMEOUT, program) {
                Ok(_) => return Ok(*builder),
                Err(failure) => errors.push(failure.error),
            }
            host.check_interrupt()?;
        }
        Err(Failure::new(
            exit::FAILURE,
            format!("no program for building images works:\n{}", errors.join("\n")),
        )
        .with_hint("`sudo apt install buildah` installs one"))
    }

    /// Builds an image and tags it, so that another build can start from it. Returns the name by which to save it.
    ///
    /// Docker gets no path of a temporary file, because its snap has another temporary directory.
    pub(super) fn build(self, host: &Host, reference: &str, build: &Build) -> Result<String, Failure> {
        host.say(&format!("building {reference} with {}", self.program()));
        let id_file = host.path("built");
        let mut command = Command::new(self.program());
        command.args(["build", "--platform=linux/amd64", &format!("--tag={reference}")]);
        if self != Self::Docker {
            command.arg("--iidfile").arg(&id_file);
            // The default format has no place for a HEALTHCHECK.
            command.args(["--format=docker", "--layers"]);
            // Docker takes a short name for one of Docker Hub, and the others search no registry by default.
            command.env("CONTAINERS_REGISTRIES_CONF", registries(host)?);
        }
        let mut input = String::new();
        match &build.dockerfile {
            Dockerfile::Path(path) => command.arg("--file").arg(path),
            Dockerfile::Inline(text) if self == Self::Docker => {
                input.clone_from(text);
                command.args(["--file", "-"])
            }
            Dockerfile::Inline(text) => command.arg("--file").arg(host.write("Dockerfile", text)?),
        };
        command.args(&build.options).envs(&build.environment).arg("--").arg(&build.context);
        host.pipe(&mut command, input, &mut io::sink(), COPY_TIMEOUT, self.program()).map_err(|failure| {
            let lines: Vec<&str> = failure.error.lines().collect();
            let end = lines[lines.len().saturating_sub(MESSAGE_LINES)..].join("\n");
            Failure::new(failure.exit_code, format!("cannot build {reference}:\n{end}"))
        })?;
        if self == Self::Docker {
            return Ok(reference.to_owned());
        }
        Ok(fs::read_to_string(&id_file).map_err(cannot("read", &id_file))?.trim().to_owned())
    }

    /// Whether the program has an image.
    pub(super) fn has(self, host: &Host, reference: &str) -> bool {
        let mut command = Command::new(self.program());
        host.run(command.args(["inspect", "--type=image", "--", reference]), QUERY_TIMEOUT, reference).is_ok()
    }

    /// Writes an image to the temporary file of this name, in the format of `docker save`.
    pub(super) fn save(self, host: &Host, image: &str, file: &str) -> Result<(), Failure> {
        let mut command = Command::new(self.program());
        let what = format!("cannot take {image} from {}", self.program());
        if self == Self::Docker {
            let path = host.path(file);
            let mut saved = File::create(&path).map_err(cannot("create", &path))?;
            return host
                .pipe(command.args(["save", "--", image]), String::new(), &mut saved, COPY_TIMEOUT, &what)
                .map(drop);
        }
        command.current_dir(host.path(""));
        if self == Self::Buildah {
            command.args(["push", "--quiet", "--", image, &format!("docker-archive:{file}")]);
        } else {
            command.args(["save", "--output", file, "--", image]);
        }
        host.run(&mut command, COPY_TIMEOUT, &what).map(drop)
    }
}

/// Returns this machine's settings for registries, with Docker Hub for short names unless they name another.
fn registries(host: &Host) -> Result<std::path::PathBuf, Failure> {
    let named = std::env::var_os("CONTAINERS_REGISTRIES_CONF").map(Into::into);
    let own =
        std::env::var_os("HOME").map(|home| Path::new(&home).join(".config/containers/registries.conf"));
    let path =
        named.or(own.filter(|it| it.exists())).unwrap_or_else(|| "/etc/containers/registries.conf".into());
    let text =
        if path.exists() { fs::read_to_string(&path).map_err(cannot("read", &path))? } else { String::new() };
    let keys: toml::Table = toml::from_str(&text).unwrap_or_default();
    if keys.contains_key("unqualified-search-registries") || keys.contains_key("registries") {
        return Ok(path);
    }
    host.write("registries.conf", &format!("unqualified-search-registries = ['docker.io']\n{text}"))
}
