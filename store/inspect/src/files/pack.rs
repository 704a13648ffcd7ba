//! Writes a guest's files as a tar archive in the POSIX format, so that the guest can unpack them again.
//!
//! Attributes and holes use the keywords of GNU tar, whose manual describes them under "Storing Sparse Files" (format
//! 0.1) and "Extended File Attributes".

use std::collections::HashMap;
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use tar::{Builder, EntryType, Header};

use super::acl::Acl;
use super::copy::write_with_zeros;
use super::error::{FileError, Remarks};
use super::file_system::{FileSystem, LastLink, Node};
use super::metadata::left_out;
use super::tree::walk;
use crate::ext4::{ACCESS_ACL, DEFAULT_ACL, InodeKind, Time};
use crate::limits;

const BLOCK_BYTES: u64 = 512;

/// What goes into an archive. Its first member is named `copy`, and its last one is the empty file `end`.
#[derive(Debug, Clone, Copy)]
pub struct Packing<'a> {
    /// The file or directory. A link at its end is not followed.
    pub path: &'a Path,
    /// The path that `copy` stands for: `path`, or a directory above it, whose other entries are left out.
    pub top: &'a Path,
    /// Whether the archive has holes and extended attributes, which only GNU tar unpacks.
    pub is_exact: bool,
}

/// A description of an archive.
#[derive(Debug, Default)]
pub struct Packed {
    /// Its size.
    pub bytes: u64,
    /// The number of its files and directories.
    pub files: u64,
    /// The size of their data.
    pub data_bytes: u64,
    /// Differences that lose no data, such as a socket that was left out.
    pub warnings: Remarks,
    /// What could not be read. An archive with any problem lacks its last member.
    pub problems: Remarks,
}

/// Writes an archive.
///
/// # Errors
/// If the path cannot be resolved, a chunk cannot be read, or `out` fails.
pub fn pack(from: &FileSystem<'_>, packing: Packing<'_>, out: &mut dyn Write) -> Result<Packed, FileError> {
    run(from, packing, Sink { out: Some(out), bytes: 0, failure: None })
}

/// Describes the archive that [`pack`] would write, without reading the contents of any file.
///
/// # Errors
/// If the path cannot be resolved, or a chunk cannot be read.
pub fn measure(from: &FileSystem<'_>, packing: Packing<'_>) -> Result<Packed, FileError> {
    run(from, packing, Sink { out: None, bytes: 0, failure: None })
}

fn run(from: &FileSystem<'_>, packing: Packing<'_>, sink: Sink<'_>) -> Result<Packed, FileError> {
    let mut packer = Packer {
        from,
        packing,
        builder: Builder::new(sink),
        originals: HashMap::new(),
        original_bytes: 0,
        packed: Packed::default(),
    };
    let above = packing.path.ancestors().skip(1).take_while(|it| it.starts_with(packing.top));
    for directory in Vec::from_iter(above).into_iter().rev() {
        packer.add(directory, &from.find(directory, LastLink::Follow)?)?;
    }
    let outcome = walk(from, packing.path, &|_| true, &mut |path, node| {
        let outcome = packer.add(path, node);
        // A walk goes on after most errors.
        if packer.builder.get_ref().failure.is_some() { Err(FileError::Cancelled) } else { outcome }
    });
    if let Some(kind) = packer.builder.get_ref().failure {
        return Err(io::Error::from(kind).into());
    }
    packer.packed.problems = outcome?;
    if packer.packed.problems.count == 0 {
        let mut end = header(EntryType::Regular, 0);
        packer.builder.append_data(&mut end, "end", io::empty())?;
    }
    Ok(Packed { bytes: packer.builder.into_inner()?.bytes, ..packer.packed })
}

/// Counts what it passes on.
struct Sink<'a> {
    out: Option<&'a mut dyn Write>,
    bytes: u64,
    failure: Option<io::ErrorKind>,
}

impl Write for Sink<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if let Some(out) = &mut self.out {
            out.write_all(data).inspect_err(|error| self.failure = Some(error.kind()))?;
        }
        self.bytes = self.bytes.saturating_add(data.len() as u64);
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The keywords and values of an extended header.
type Records = Vec<(String, Vec<u8>)>;

struct Packer<'a, 'o> {
    from: &'a FileSystem<'a>,
    packing: Packing<'a>,
    builder: Builder<Sink<'o>>,
    /// The first name of each inode that has several, by the numbers of its volume and of the inode.
    originals: HashMap<(usize, u32), PathBuf>,
    original_bytes: usize,
    packed: Packed,
}

fn header(kind: EntryType, bytes: u64) -> Header {
    let mut header = Header::new_ustar();
    header.set_entry_type(kind);
    header.set_size(bytes);
    header.set_mode(0o600);
    header.set_uid(0);
    header.set_gid(0);
    header
}

fn record(key: &str, value: impl Into<Vec<u8>>) -> (String, Vec<u8>) {
    (key.to_owned(), value.into())
}

fn decimal(Time { seconds, nanoseconds }: Time) -> String {
    if seconds < 0 { seconds.to_string() } else { format!("{seconds}.{nanoseconds:09}") }
}

impl Packer<'_, '_> {
    fn add(&mut self, path: &Path, node: &Node) -> Result<(), FileError> {
        let inode = &node.inode;
        inode.check_unencrypted()?;
        let name = Path::new("copy").join(path.strip_prefix(self.packing.top).unwrap_or(path));
        let name: PathBuf = name.components().collect();
        let mut records =
            vec![record("path", name.as_os_str().as_bytes()), record("mtime", decimal(inode.modified))];
        let kind = match inode.kind {
            InodeKind::Directory => EntryType::Directory,
            InodeKind::File => EntryType::Regular,
            InodeKind::Link => EntryType::Symlink,
            InodeKind::Pipe => EntryType::Fifo,
            InodeKind::Socket | InodeKind::CharacterDevice | InodeKind::BlockDevice => {
                self.packed.warnings.add(path, FileError::Special.to_string());
                return Ok(());
            }
        };
        if let Some(original) = self.original(node, name) {
            records.push(record("linkpath", original.as_os_str().as_bytes()));
            return self.append_header(node, header(EntryType::Link, 0), &records);
        }
        records.extend(self.attributes(path, node)?);
        if kind == EntryType::Symlink {
            records.push(record("linkpath", self.from.image(node.spot).target(inode)?));
        }
        if kind == EntryType::Regular {
            return self.append_file(node, records);
        }
        self.append_header(node, header(kind, 0), &records)
    }

    /// Returns the name under which a file is in the archive already, or remembers this one.
    fn original(&mut self, node: &Node, name: PathBuf) -> Option<PathBuf> {
        if node.inode.links == 1 || node.inode.kind == InodeKind::Directory {
            return None;
        }
        let key = (node.spot.image, node.spot.number);
        let original = self.originals.get(&key).cloned();
        if original.is_none() && self.original_bytes <= limits::HARD_LINK_BYTES_MAX {
            self.original_bytes += size_of_val(&key) + size_of::<PathBuf>() + name.capacity();
            self.originals.insert(key, name);
        }
        original
    }

    fn attributes(&mut self, path: &Path, node: &Node) -> Result<Records, FileError> {
        let mut records = Records::new();
        for attribute in self.from.image(node.spot).attributes(&node.inode)? {
            let mut value = Some(attribute.value.clone());
            if [ACCESS_ACL, DEFAULT_ACL].contains(&&attribute.name[..]) {
                value = Acl::parse(&attribute.value).map(|acl| acl.for_host());
            }
            match str::from_utf8(&attribute.name).ok().zip(value) {
                Some((name, value)) if self.packing.is_exact => {
                    records.push((
                        format!("SCHILY.xattr.{}", name.replace('%', "%25").replace('=', "%3D")),
                        value,
                    ));
                }
                _ => self.packed.warnings.add(path, left_out(&attribute, "the guest's tar cannot set it")),
            }
        }
        Ok(records)
    }

    fn append_header(&mut self, node: &Node, mut header: Header, records: &Records) -> Result<(), FileError> {
        header.set_mode(node.inode.mode.into());
        header.set_uid(node.inode.uid.into());
        header.set_gid(node.inode.gid.into());
        header.set_mtime(node.inode.modified.seconds.try_into().unwrap_or(0));
        self.append_records(records)?;
        // The extended header has the real name.
        self.builder.append_data(&mut header, "name", io::empty())?;
        self.packed.files += 1;
        Ok(())
    }

    /// The library gives an extended header no name, which the tar of `BusyBox` takes for the archive's end.
    fn append_records(&mut self, records: &Records) -> io::Result<()> {
        let mut nameless = Builder::new(Vec::new());
        nameless.append_pax_extensions(records.iter().map(|(key, value)| (key.as_str(), &value[..])))?;
        let mut data = nameless.get_ref().as_slice();
        let mut header = Header::new_ustar();
        data.read_exact(header.as_mut_bytes())?;
        self.builder.append_data(&mut header, "records", data)
    }

    fn append_file(&mut self, node: &Node, mut records: Records) -> Result<(), FileError> {
        let image = self.from.image(node.spot);
        let size = node.inode.bytes;
        let mut ranges = image.data_ranges(&node.inode)?;
        let mut bytes: u64 = ranges.iter().map(|range| range.end - range.start).sum();
        let has_holes = self.packing.is_exact && bytes < size;
        if has_holes {
            ranges.push(size..size);
            let map = Vec::from_iter(ranges.iter().map(|it| format!("{},{}", it.start, it.end - it.start)));
            records.push(record("GNU.sparse.size", size.to_string()));
            records.push(record("GNU.sparse.numblocks", map.len().to_string()));
            records.push(record("GNU.sparse.map", map.join(",")));
        } else {
            bytes = size;
        }
        self.append_header(node, header(EntryType::Regular, bytes), &records)?;
        self.packed.data_bytes = self.packed.data_bytes.saturating_add(bytes);
        let sink = self.builder.get_mut();
        if sink.out.is_none() {
            sink.bytes = sink.bytes.saturating_add(bytes);
        } else if has_holes {
            image.data::<FileError>(&node.inode, &mut |_, data| Ok(sink.write_all(data)?))?;
        } else {
            write_with_zeros(self.from, node, sink)?;
        }
        io::copy(&mut io::repeat(0).take(bytes.wrapping_neg() % BLOCK_BYTES), sink)?;
        Ok(())
    }
}
