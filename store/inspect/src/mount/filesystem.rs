//! The FUSE request handlers. The mount is read-only, so the kernel itself rejects all modifications.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Instant;

use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, LockOwner, OpenFlags,
    ReplyAttr, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyLseek, ReplyOpen, ReplyStatfs,
    Request, Whence,
};
use parking_lot::Mutex;
use sustain_base::error_chain;
use sustain_proto::SnapshotId;
use sustain_store::{ErrorKind, ReadError};

use super::handles::{Handle, Handles};
use super::inodes::{InodeFault, Inodes};
use super::node::{Kind, MountedSnapshot, Node};
use super::tree;
use crate::limits;
use crate::readers::{OpenFault, Readers};
use crate::view::{ChunkFault, Chunks, RegionView};

/// The ownership and permissions of all files.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Owner {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// Whether all users may read.
    pub(crate) open_to_all: bool,
}

/// A store as a file system.
#[derive(Debug)]
pub(crate) struct StoreFiles {
    readers: Arc<Readers>,
    chunks: Arc<Chunks>,
    owner: Owner,
    inodes: Mutex<Inodes>,
    handles: Handles,
    /// Errors that have already been logged.
    logged: Mutex<HashSet<(SnapshotId, String)>>,
}

impl StoreFiles {
    pub(crate) fn new(readers: Arc<Readers>, chunks: Arc<Chunks>, owner: Owner) -> Self {
        Self {
            readers,
            chunks,
            owner,
            inodes: Mutex::default(),
            handles: Handles::default(),
            logged: Mutex::default(),
        }
    }

    fn node(&self, number: INodeNo) -> Result<Node, Errno> {
        let inodes = self.inodes.lock();
        inodes.get(number.0).ok_or(Errno::ESTALE)
    }

    fn find(&self, parent: INodeNo, name: &OsStr) -> Result<FileAttr, Errno> {
        let parent = self.node(parent)?;
        let name = name.to_str().ok_or(Errno::ENOENT)?;
        let found =
            tree::lookup(self.readers.store(), &parent, name).map_err(|e| self.store_errno(&parent, &e))?;
        let node = found.ok_or(Errno::ENOENT)?;
        let registered = self.inodes.lock().register(node);
        let (number, node) = registered.map_err(|fault| match fault {
            InodeFault::TooMany => Errno::ENFILE,
            InodeFault::Collision => Errno::EIO,
        })?;
        self.attributes(&node).inspect_err(|_| {
            self.inodes.lock().forget(number, 1);
        })
    }

    fn attributes(&self, node: &Node) -> Result<FileAttr, Errno> {
        let store = self.readers.store();
        let store_errno = |error: ReadError| self.store_errno(node, &error);
        let modified = tree::modified(store, node).map_err(store_errno)?;
        let (size, blocks) = match node {
            Node::Region(mounted, number) => {
                let bytes = node.region().map_or(0, |region| region.bytes);
                (bytes, self.data_bytes(mounted, *number).unwrap_or(bytes).div_ceil(512))
            }
            Node::Manifest(_, text) => (text.len() as u64, (text.len() as u64).div_ceil(512)),
            Node::Latest(_) | Node::Alias(..) => {
                (tree::target(store, node).map_err(store_errno)?.map_or(0, |target| target.len() as u64), 0)
            }
            Node::Root | Node::Service(_) | Node::Snapshot(_) => (0, 0),
        };
        let (kind, owner_mode, public_mode) = match node.kind() {
            Kind::Directory => (FileType::Directory, 0o500, 0o555),
            Kind::File => (FileType::RegularFile, 0o400, 0o444),
            Kind::Link => (FileType::Symlink, 0o777, 0o777),
        };
        Ok(FileAttr {
            ino: INodeNo(node.number()),
            size,
            blocks,
            atime: modified,
            mtime: modified,
            ctime: modified,
            crtime: modified,
            kind,
            perm: if self.owner.open_to_all { public_mode } else { owner_mode },
            // For a directory, a link count of 1 means that subdirectories are not counted.
            nlink: 1,
            uid: self.owner.uid,
            gid: self.owner.gid,
            rdev: 0,
            blksize: sustain_proto::limits::CHUNK_BYTES as u32,
            flags: 0,
        })
    }

    /// The size of a region's non-zero chunks. Logs an error and returns `None` if the snapshot cannot be opened.
    fn data_bytes(&self, mounted: &Arc<MountedSnapshot>, number: usize) -> Option<u64> {
        if let Some(bytes) = mounted.data_bytes.get() {
            return bytes.get(number).copied();
        }
        let reader = self.readers.get(mounted.id, Instant::now());
        let reader = reader.map_err(|fault| self.open_errno(mounted.id, &fault)).ok()?;
        let regions = &mounted.manifest.regions;
        let view = |name| RegionView::new(reader.clone(), self.chunks.clone(), name);
        let bytes = regions.iter().map(|region| view(&region.name).map_or(0, |view| view.data_bytes()));
        mounted.data_bytes.get_or_init(|| bytes.collect()).get(number).copied()
    }

    fn open_file(&self, number: INodeNo) -> Result<u64, Errno> {
        let node = self.node(number)?;
        let handle = match &node {
            Node::Manifest(_, text) => Handle::Text(text.clone()),
            Node::Region(mounted, _) => {
                let reader = self.readers.get(mounted.id, Instant::now());
                let reader = reader.map_err(|fault| self.open_errno(mounted.id, &fault))?;
                let region = &node.region().ok_or(Errno::EIO)?.name;
                let view = RegionView::new(reader, self.chunks.clone(), region).ok_or(Errno::EIO)?;
                Handle::Region(view, AtomicU64::new(0))
            }
            _ => return Err(Errno::EISDIR),
        };
        self.handles.add(handle).ok_or(Errno::ENFILE)
    }

    fn open_directory(&self, number: INodeNo) -> Result<u64, Errno> {
        let node = self.node(number)?;
        let entries =
            tree::entries(self.readers.store(), &node).map_err(|error| self.store_errno(&node, &error))?;
        self.handles.add(Handle::Directory(entries)).ok_or(Errno::ENFILE)
    }

    /// Maps a store error to an errno, and logs it unless it is "not found".
    fn store_errno(&self, node: &Node, error: &ReadError) -> Errno {
        if error.kind() == ErrorKind::NotFound {
            return Errno::ENOENT;
        }
        tracing::error!(path = node.path(), error = error_chain(error), "cannot read the store");
        Errno::EIO
    }

    fn open_errno(&self, id: SnapshotId, fault: &OpenFault) -> Errno {
        match fault {
            OpenFault::Read(error) if error.kind() == ErrorKind::NotFound => return Errno::ENOENT,
            OpenFault::TooMany => {
                tracing::warn!(snapshot = %id, "{fault}");
                return Errno::ENFILE;
            }
            OpenFault::Read(_) => {}
        }
        let error = error_chain(fault);
        if self.is_new_error(id, &error) {
            tracing::error!(snapshot = %id, error, "cannot open the snapshot");
        }
        Errno::EIO
    }

    fn read_errno(&self, handle: &Handle, fault: &ChunkFault) -> Errno {
        if let Handle::Region(view, _) = handle {
            let (id, error) = (view.reader().snapshot(), error_chain(fault));
            if self.is_new_error(id, &error) {
                tracing::error!(snapshot = %id, error, "snapshot is damaged: reads will fail");
            }
        }
        Errno::EIO
    }

    /// Whether this error has not been logged yet. The kernel repeats failed requests.
    fn is_new_error(&self, id: SnapshotId, error: &str) -> bool {
        let mut logged = self.logged.lock();
        if logged.len() >= limits::DAMAGES_MAX {
            logged.clear();
        }
        logged.insert((id, error.to_owned()))
    }
}

impl Filesystem for StoreFiles {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match self.find(parent, name) {
            Ok(attributes) => reply.entry(&limits::ENTRY_LIFE, &attributes, Generation(0)),
            Err(errno) => reply.error(errno),
        }
    }

    fn forget(&self, _: &Request, number: INodeNo, times: u64) {
        self.inodes.lock().forget(number.0, times);
    }

    fn getattr(&self, _: &Request, number: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.node(number).and_then(|node| self.attributes(&node)) {
            Ok(attributes) => reply.attr(&limits::ENTRY_LIFE, &attributes),
            Err(errno) => reply.error(errno),
        }
    }

    fn readlink(&self, _: &Request, number: INodeNo, reply: ReplyData) {
        let target = self.node(number).and_then(|node| {
            let target = tree::target(self.readers.store(), &node);
            target.map_err(|error| self.store_errno(&node, &error))?.ok_or(Errno::ENOENT)
        });
        match target {
            Ok(target) => reply.data(target.as_bytes()),
            Err(errno) => reply.error(errno),
        }
    }

    fn open(&self, _: &Request, number: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        match self.open_file(number) {
            // A snapshot is immutable, so the kernel's page cache stays valid.
            Ok(handle) => reply.opened(FileHandle(handle), FopenFlags::FOPEN_KEEP_CACHE),
            Err(errno) => reply.error(errno),
        }
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        bytes: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let Some(handle) = self.handles.get(handle.0) else { return reply.error(Errno::EBADF) };
        // Never return a short read on error: the kernel would fill the rest with zeros.
        match handle.read(offset, bytes as usize) {
            Ok(plain) => reply.data(&plain),
            Err(fault) => reply.error(self.read_errno(&handle, &fault)),
        }
    }

    fn release(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.handles.remove(handle.0);
        reply.ok();
    }

    fn opendir(&self, _: &Request, number: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        match self.open_directory(number) {
            Ok(handle) => reply.opened(FileHandle(handle), FopenFlags::empty()),
            Err(errno) => reply.error(errno),
        }
    }

    fn readdir(&self, _: &Request, _: INodeNo, handle: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let handle = self.handles.get(handle.0);
        let Some(Handle::Directory(entries)) = handle.as_deref() else { return reply.error(Errno::EBADF) };
        let from = usize::try_from(offset).unwrap_or(usize::MAX);
        for (number, entry) in entries.iter().enumerate().skip(from) {
            let kind = match entry.kind {
                Kind::Directory => FileType::Directory,
                Kind::Link => FileType::Symlink,
                Kind::File => FileType::RegularFile,
            };
            if reply.add(INodeNo(entry.number), number as u64 + 1, kind, &entry.name) {
                break;
            }
        }
        reply.ok();
    }

    fn releasedir(&self, _: &Request, _: INodeNo, handle: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        self.handles.remove(handle.0);
        reply.ok();
    }

    fn lseek(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        from: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        let handle = self.handles.get(handle.0);
        let Some(Handle::Region(view, _)) = handle.as_deref() else { return reply.error(Errno::EINVAL) };
        let found = match whence {
            Whence::Data => view.next_data(from),
            Whence::Hole => view.next_hole(from),
        };
        match found {
            Some(offset) => reply.offset(offset),
            None => reply.error(Errno::ENXIO),
        }
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        // The mount occupies no space of its own.
        reply.statfs(0, 0, 0, 0, 0, sustain_proto::limits::CHUNK_BYTES as u32, 255, 512);
    }
}
