//! Examines a tree that is to be copied: its size, what a copy could lose, whether it changes, and who works in it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, AtFlags, CWD, SeekFrom, accessat, llistxattr, seek};
use rustix::io::Errno;
use sustain_node::operations::Failure;

use super::tree::{Entry, FileId, Tree, id};
use super::users::used_files;
use crate::host::cannot;
use crate::interrupt::Interrupt;

/// The size of a block in the guest.
const BLOCK_BYTES: u64 = 4_096;

/// The kernel's limit for a list of attributes.
const NAMES_BYTES_MAX: usize = 64 << 10;

/// Something that a file has besides its contents, mode and time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Property {
    Socket,
    Holes,
    UserAttributes,
    Acl,
    /// Attributes that only root can set, such as capabilities.
    RootAttributes,
    /// Attributes of one kind of file system, such as the ACLs of NFS 4.
    ForeignAttributes,
}

impl Property {
    /// Classifies an attribute. The host's security label means nothing in the guest.
    fn of_attribute(name: &[u8]) -> Option<Self> {
        match name {
            b"" | b"security.selinux" => None,
            _ if name.starts_with(b"user.") => Some(Self::UserAttributes),
            _ if name.starts_with(b"system.posix_acl_") => Some(Self::Acl),
            _ if name.starts_with(b"trusted.") || name.starts_with(b"security.") => {
                Some(Self::RootAttributes)
            }
            _ => Some(Self::ForeignAttributes),
        }
    }
}

/// The files that have a property.
#[derive(Debug, Clone)]
pub(crate) struct Tally {
    pub(crate) first: PathBuf,
    last: PathBuf,
    pub(crate) count: u64,
}

#[derive(Debug, Default, Clone)]
pub(crate) struct Survey {
    /// The blocks that the copy takes, in bytes. They can be too few if this file system compresses.
    pub(crate) bytes: u64,
    /// The number of inodes.
    pub(crate) files: u64,
    /// Whether there is anything but directories.
    pub(crate) has_files: bool,
    /// The sum of the files' change times, which any write alters.
    pub(super) stamp: i128,
    /// A process that has one of the files open for writing, or a daemon whose working directory is among them.
    pub(crate) user: Option<String>,
    pub(crate) found: BTreeMap<Property, Tally>,
}

impl Survey {
    /// Fails if a file cannot be read. The names of the archive's members go to `list`, each with a NUL at its end.
    pub(crate) fn of(tree: &Tree, interrupt: &Interrupt, list: &mut dyn Write) -> Result<Self, Failure> {
        let used = used_files();
        let mut survey = Self::default();
        let mut linked = std::collections::BTreeSet::<FileId>::new();
        let mut buffer = vec![0; NAMES_BYTES_MAX];
        tree.walk(interrupt, &mut |entry| {
            let Entry { name, path, metadata } = entry;
            if metadata.file_type().is_socket() {
                survey.note(Property::Socket, path);
                return Ok(());
            }
            if let Some(process) = used.get(&id(metadata)) {
                let program = fs::read_to_string(format!("/proc/{process}/comm")).unwrap_or_default();
                survey.user = Some(format!("{} (process {process})", program.trim()));
            }
            if metadata.is_dir() || metadata.nlink() == 1 || linked.insert(id(metadata)) {
                survey.add(entry, &mut buffer).map_err(cannot("read", path))?;
            }
            let line = [name.as_os_str().as_encoded_bytes(), b"\0"].concat();
            list.write_all(&line).map_err(|error| cannot("list", path)(error))
        })?;
        Ok(survey)
    }

    fn add(&mut self, Entry { path, metadata, .. }: &Entry, buffer: &mut [u8]) -> io::Result<()> {
        self.files += 1;
        self.has_files |= !metadata.is_dir();
        self.stamp += i128::from(metadata.ctime()) * 1_000_000_000 + i128::from(metadata.ctime_nsec());
        let mut bytes = metadata.len();
        if metadata.is_file() {
            accessat(CWD, path, Access::READ_OK, AtFlags::EACCESS)?;
            let allocated_bytes = metadata.blocks().saturating_mul(512);
            if allocated_bytes < bytes
                && seek(File::open(path)?, SeekFrom::Hole(0)).is_ok_and(|at| at < bytes)
            {
                self.note(Property::Holes, path);
                bytes = allocated_bytes;
            }
        } else {
            bytes = if metadata.is_dir() { BLOCK_BYTES } else { 0 };
        }
        self.bytes = self.bytes.saturating_add(bytes.div_ceil(BLOCK_BYTES) * BLOCK_BYTES);
        let length = match llistxattr(path, &mut *buffer) {
            Err(Errno::NOTSUP) => 0,
            length => length?,
        };
        for property in buffer[..length].split(|byte| *byte == 0).filter_map(Property::of_attribute) {
            self.note(property, path);
        }
        Ok(())
    }

    fn note(&mut self, property: Property, path: &Path) {
        let new = || Tally { first: path.to_owned(), last: PathBuf::new(), count: 0 };
        let tally = self.found.entry(property).or_insert_with(new);
        if tally.last != path {
            path.clone_into(&mut tally.last);
            tally.count += 1;
        }
    }
}
