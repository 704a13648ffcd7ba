//! Finds this machine's copy of the appliance.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Command;

use serde::Deserialize;
use sustain_node::admin::doctor::Finding;
use sustain_node::config::ServiceSpec;
use sustain_node::exit;
use sustain_node::operations::Failure;

use super::ports::Network;
use super::project::Project;
use crate::host::cannot;
use crate::upload::Format;

const INSTALLED: &str = "/usr/lib/sustain/appliance";
const HOW_TO_GET: &str = "install the package sustain-appliance, which `make appliance` builds";

/// The system's file system lies between this offset and the end of the disk image.
pub(super) const SYSTEM_OFFSET: u64 = 1 << 20;

/// The largest disk on which an appliance without the feature `large-disk` is safe.
pub(crate) const SMALL_DISK_BYTES_MAX: u64 = 2 << 40;

pub(crate) struct Appliance {
    pub(crate) disk: PathBuf,
    pub(super) compose: PathBuf,
    pub(crate) version: String,
}

/// The words by which an appliance says what it can do. That of release 0.2.0 has none.
#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct Features(String);

fn lacks(what: &str) -> Failure {
    let hint = format!("{HOW_TO_GET}; `service update --appliance` gives it to an existing service");
    Failure::new(exit::FAILURE, format!("this version of the appliance cannot {what}")).with_hint(hint)
}

impl Features {
    /// The file in an appliance's system partition that names its features.
    pub(crate) const FILE: &str = "/usr/lib/sustain/common.sh";

    /// Finds the features in the text of [`Self::FILE`].
    pub(crate) fn in_file(text: &str) -> Self {
        let words = text.lines().find_map(|line| line.strip_prefix("features="));
        Self(words.unwrap_or_default().trim_matches('\'').to_owned())
    }

    /// Whether it can use a disk of more than [`SMALL_DISK_BYTES_MAX`].
    pub(crate) fn has_large_disk(&self) -> bool {
        self.has("large-disk")
    }

    /// Whether it can run several projects, and keeps a first revision that does not become healthy.
    pub(crate) fn has_projects(&self) -> bool {
        self.has("projects")
    }

    /// Fails unless it has a feature, for which `what` completes the words "it cannot".
    pub(crate) fn require(&self, feature: &str, what: &str) -> Result<(), Failure> {
        if self.has(feature) { Ok(()) } else { Err(lacks(what)) }
    }

    fn has(&self, feature: &str) -> bool {
        self.0.split_whitespace().any(|word| word == feature)
    }

    /// Whether it installs the attributes and times of directories, and can select one in a volume's archive.
    pub(crate) fn has_exact_files(&self) -> bool {
        self.has("exact-files")
    }

    /// The format in which it takes the mounts of a project.
    pub(crate) fn format_for(&self, project: &Project) -> Format {
        if project.record.has_exact_times {
            Format::Exact
        } else if self.has_exact_files() {
            Format::WholeSeconds
        } else {
            Format::WithoutAttributes
        }
    }

    /// Fails if the appliance cannot run the project as its plan says.
    pub(crate) fn check(&self, project: &mut Project) -> Result<(), Failure> {
        if project.record.has_shares {
            self.require("shares", "use NFS or CIFS volumes")?;
        }
        if self.has_exact_files() {
            return Ok(());
        }
        for (volume, import) in &project.imports {
            if !import.directory.as_os_str().is_empty() {
                return Err(lacks("import a directory of a tar file"));
            }
            if !import.has_owner {
                let warning =
                    format!("with this version of the appliance, the volume {volume} belongs to root");
                project.translation.warnings.push(warning);
            }
        }
        Ok(())
    }
}

impl Appliance {
    pub(crate) fn features(&self) -> Features {
        Features(std::fs::read_to_string(self.disk.with_file_name("features")).unwrap_or_default())
    }

    /// The time at which it was built, in milliseconds since 1970. Its package keeps that of the file `version`.
    pub(crate) fn built_ms(&self) -> Option<u64> {
        u64::try_from(self.disk.with_file_name("version").metadata().ok()?.mtime()).ok()?.checked_mul(1_000)
    }

    /// Fails if this version of the appliance would have no network.
    pub(crate) fn check_network(&self, network: Network) -> Result<(), Failure> {
        if network == Network::Lan && !self.features().has("lan") {
            let what = "this version of the appliance cannot run on the LAN";
            return Err(Failure::new(exit::FAILURE, what).with_hint(HOW_TO_GET));
        }
        Ok(())
    }

    /// Fails if this version of the appliance cannot use the service's disk.
    pub(crate) fn check_disk(&self, spec: &ServiceSpec) -> Result<(), Failure> {
        let is_large = spec.hardware.disk_size.is_some_and(|size| size.get() > SMALL_DISK_BYTES_MAX);
        if is_large && !self.features().has_large_disk() {
            let what = "this version of the appliance cannot use a disk of more than 2 TiB";
            return Err(Failure::new(exit::FAILURE, what).with_hint(HOW_TO_GET));
        }
        Ok(())
    }

    pub(crate) fn find() -> Result<Self, Failure> {
        let named = std::env::var_os("SUSTAIN_APPLIANCE_DIR").map(PathBuf::from);
        let directory = named.or_else(in_build_directory).unwrap_or_else(|| INSTALLED.into());
        let disk = directory.join("disk.raw");
        let compose = directory.join("docker-compose");
        let version = directory.join("version");
        if let Some(missing) = [&disk, &compose, &version].into_iter().find(|path| !path.is_file()) {
            let what = format!("the appliance is missing: there is no {}", missing.display());
            return Err(Failure::new(exit::FAILURE, what).with_hint(HOW_TO_GET));
        }
        let version = std::fs::read_to_string(&version).map_err(cannot("read", &version))?;
        Ok(Self { disk, compose, version: version.trim().to_owned() })
    }
}

/// Finds `target/appliance` for a program in `target/PROFILE`. Any user could create such a directory under /tmp, so
/// it must have the program's owner.
fn in_build_directory() -> Option<PathBuf> {
    let program = std::env::current_exe().ok()?;
    let directory = program.parent()?.parent()?.join("appliance");
    (directory.symlink_metadata().ok()?.uid() == program.metadata().ok()?.uid()).then_some(directory)
}

/// The finding of `snapctl doctor`. A node needs no appliance to run or take over an existing application.
pub(crate) fn finding() -> Finding {
    match Appliance::find() {
        Err(failure) => Finding::ok(
            "appliance",
            format!("{}; only for --compose and --image, {HOW_TO_GET}", failure.error),
        ),
        Ok(_) if Command::new("skopeo").arg("--version").output().is_err() => Finding::warning(
            "appliance",
            "skopeo, which fetches images, is missing",
            "`sudo apt install skopeo`",
        ),
        Ok(found) => {
            Finding::ok("appliance", format!("{} has version {}", found.disk.display(), found.version))
        }
    }
}
