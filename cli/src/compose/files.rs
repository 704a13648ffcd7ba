//! Packs the bind mounts, and names each by a hash.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use sustain_node::exit;
use sustain_node::operations::Failure;

use super::project::Project;
use super::room::Room;
use super::translate::Mount;
use crate::host::{Host, cannot};
use crate::progress::Bar;
use crate::upload::tree::Tree;
use crate::upload::{Format, Parcel};

/// The size from which a mount may be a library that should stay where it is.
const LARGE_BYTES: u64 = 50 << 30;

/// The numbers by which `statfs` names NFS, CIFS and SMB 2.
const NETWORK_FILE_SYSTEMS: [u32; 3] = [0x6969, 0xff53_4d42, 0xfe53_4d42];

/// The file in a checkout that lists the mounts which were left out. Docker may create them again, without their data.
pub(crate) const DATA_LIST: &str = ".sustain-data";

const USE_A_SHARE: &str = "an NFS or CIFS volume leaves a folder on its server (docs/guide/moving.md)";

/// A mount that exists on this machine.
#[derive(Clone)]
pub(super) struct Packed {
    /// The mount's name in the archive: that of the file, or `.` for a directory.
    pub(super) name: String,
    pub(super) source: PathBuf,
    pub(super) parcel: Parcel,
    /// The hash of the archive and of its path in the guest, once it is known.
    id: Option<String>,
    /// The temporary copy of a mount that a program uses. It would change during a slow upload.
    pub(super) spooled: Option<PathBuf>,
    /// Whether the guest has installed this very archive.
    pub(super) is_unchanged: bool,
}

impl Packed {
    /// Returns the name by which the guest knows the upload. Only the first call reads the files.
    pub(super) fn identify(&mut self, host: &Host, place: &Path) -> Result<String, Failure> {
        if let Some(id) = &self.id {
            return Ok(id.clone());
        }
        let mut hasher = blake3::Hasher::new();
        hasher.update(place.as_os_str().as_encoded_bytes());
        let stream = self.parcel.renewed(host)?.stream;
        let bar = Bar::with_interrupt("reading", host.output.is_json(), host.interrupt.clone());
        let mut reader = stream.open(host).map_err(cannot("read", &self.source))?;
        let mut copy: Box<dyn Write> = Box::new(io::sink());
        if self.parcel.survey.user.is_some() {
            let path = self.spooled.insert(host.path(&format!("mount-{:016x}", rand::random::<u64>())));
            copy = Box::new(File::create(&*path).map_err(cannot("create", path))?);
        }
        let mut buffer = vec![0; 1 << 20];
        let outcome = loop {
            let part = match reader.read(&mut buffer) {
                Ok(count @ 1..) => &buffer[..count],
                outcome => break outcome.map(drop),
            };
            if let Err(error) = copy.write_all(part) {
                break Err(error);
            }
            bar.show("reading", hasher.update(part).count(), stream.bytes);
        };
        bar.finish();
        host.check_interrupt()?;
        outcome.map_err(cannot("pack", &self.source))?;
        Ok(self.id.insert(super::short_id(hasher.finalize())).clone())
    }
}

/// Packs the mounts that exist on this machine, each without the mounts inside it. An upload that the guest has
/// installed needs no room.
pub(crate) fn pack(
    host: &Host,
    project: &mut Project,
    format: Format,
    room: &mut Room,
) -> Result<(), Failure> {
    let mounts = &project.translation.mounts;
    let warnings = &mut project.translation.warnings;
    let directory = &project.record.directory;
    let listed = match std::fs::read_to_string(directory.join(DATA_LIST)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        listed => listed.map_err(cannot("read", &directory.join(DATA_LIST)))?,
    };
    let left_out =
        Vec::from_iter(listed.trim_start_matches('\u{feff}').lines().map(|line| directory.join(line)));
    for (place, Mount { source, is_required }) in mounts {
        let installed = project.earlier_mounts.get(place);
        let is_absent = source.metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        if installed.is_some() && !is_absent && left_out.contains(source) {
            warnings.push(format!("{} is not uploaded, because {DATA_LIST} lists it", source.display()));
            continue;
        }
        if project.borrowed.contains_key(place) || (is_absent && (!is_required || installed.is_some())) {
            continue;
        }
        let explain = |failure: Failure| Failure {
            error: format!("cannot upload {}: {}", source.display(), failure.error),
            ..failure
        };
        let mut tree = Tree::of(source).map_err(explain)?;
        let Some(name) =
            tree.name.to_str().filter(|name| !name.contains(char::is_control)).map(str::to_owned)
        else {
            return Err(explain(Failure::new(exit::USAGE, "the name of its file is not plain text")));
        };
        let inner =
            mounts.keys().chain(&project.other_mounts).filter_map(|other| other.strip_prefix(place).ok());
        tree.excluded = inner.map(|path| tree.directory.join(path)).collect();
        tree.excluded.extend(host.path("").canonicalize());
        // A mount of the home directory must not take the registries' passwords along.
        if let Ok(logins) = host.home.join(".docker").canonicalize()
            && logins.starts_with(tree.root())
            && logins != tree.root()
        {
            warnings.push(format!("{} is left out, because it has your logins", logins.display()));
            tree.excluded.push(logins);
        }
        let parcel = Parcel::pack(host, tree, format, true, None).map_err(explain)?;
        let mut packed =
            Packed { name, source: source.clone(), parcel, id: None, spooled: None, is_unchanged: false };
        if let Some(installed) = installed {
            packed.is_unchanged = installed.contains(&packed.identify(host, place)?);
        }
        if !packed.is_unchanged {
            let hint = format!("--disk-size makes the disk larger, and {USE_A_SHARE}");
            room.take(packed.parcel.size()).map_err(|failure| explain(failure.with_hint(hint)))?;
            warnings.extend(remarks(&packed));
        }
        project.packed.insert(place.clone(), packed);
    }
    Ok(())
}

fn remarks(Packed { source, parcel, .. }: &Packed) -> Vec<String> {
    let shown = source.display();
    let mut remarks = parcel.omissions();
    if let Some(user) = &parcel.survey.user {
        remarks.push(format!("{user} uses {shown}, so its copy may be inconsistent"));
    }
    if rustix::fs::statfs(source).is_ok_and(|found| NETWORK_FILE_SYSTEMS.contains(&(found.f_type as u32))) {
        remarks.push(format!("{shown} is on a file server, which its copy will not follow; {USE_A_SHARE}"));
    } else if parcel.size().bytes >= LARGE_BYTES {
        remarks.push(format!("every node will store a copy of {shown}; {USE_A_SHARE}"));
    }
    remarks
}
