//! Limits and timeouts of the inspection tools.

use std::time::Duration;

/// Maximum attempts to resolve and open a snapshot while rebases rename it. The race window is milliseconds, so even
/// a second attempt is rare. A guess.
pub const CHOICES_MAX: u32 = 8;

/// Size of a mount's chunk cache: 512 chunks, enough to keep a guest file system's metadata cached while a few files
/// are read. A guess.
pub const CHUNK_CACHE_BYTES: usize = 32 << 20;

/// Size of the cache that several snapshots' disks share. It holds the inodes and directories of 400,000 files.
pub(crate) const DISK_CACHE_BYTES: usize = 128 << 20;

/// Maximum snapshots that a mount has open. One of store format 1 keeps about 80 bytes per chunk in memory.
pub const OPEN_SNAPSHOTS_MAX: usize = 64;

/// Maximum snapshots that stay open without an open file.
pub const IDLE_SNAPSHOTS_MAX: usize = 8;

/// How long an idle snapshot stays open. An open snapshot pins its packs, so a mount delays the reclamation of space
/// after a rebase by this long.
pub const IDLE_SNAPSHOT: Duration = Duration::from_secs(5);

/// How often a mount closes idle snapshots.
pub const JANITOR_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum open files and directories of a mount: Linux's default limit per process.
pub const OPEN_FILES_MAX: usize = 1_024;

/// Maximum inodes that the kernel may reference. The kernel evicts them only under memory pressure, and each takes a
/// few hundred bytes here.
pub const INODES_MAX: usize = 1 << 18;

/// How long the kernel may cache entries and attributes. Pushes and rebases become visible after this delay.
pub const ENTRY_LIFE: Duration = Duration::from_secs(1);

/// Maximum threads that serve a mount; also limited to one per processor.
pub const MOUNT_THREADS_MAX: usize = 4;

/// A sequential read decodes ahead to the next multiple of this many chunks. It equals the number of chunks that are
/// compressed together, so none is decompressed twice.
pub const AHEAD_CHUNKS: u64 = 16;

/// Number of striped locks that keep threads from decoding the same chunks concurrently. A guess.
pub const DECODING_LOCKS: usize = 16;

/// Maximum errors remembered in order to log each only once.
pub const DAMAGES_MAX: usize = 1_024;

/// Maximum decoder threads for `cat` and `diff`. Four outpace a pipe's reader.
pub const CAT_THREADS_MAX: usize = 4;

/// Maximum block groups of a file system: 16 TiB with 4 KiB blocks.
pub const EXT4_GROUPS_MAX: u64 = 1 << 17;

/// Maximum nodes in one extent tree: at 300 extents each, a 2 TiB file in extents of 128 KiB.
pub const EXT4_EXTENT_NODES_MAX: usize = 1 << 16;

/// Maximum blocks in a journal. Typical journals have up to 262,144.
pub const EXT4_JOURNAL_BLOCKS_MAX: u32 = 1 << 20;

/// Maximum extents read over all files. Only a malicious image has more.
pub const EXT4_EXTENTS_MAX: u64 = 1 << 25;

/// Maximum inodes scanned: as many as a 256 GiB file system has.
pub const EXT4_INODES_MAX: u64 = 1 << 24;

/// Maximum directory blocks read: 4 GiB.
pub const EXT4_FOLDER_BLOCKS_MAX: u64 = 1 << 20;

/// Maximum directory depth.
pub const EXT4_DEPTH_MAX: usize = 256;

/// Maximum directories visited. Each is kept in memory with its name of up to 255 bytes.
pub const EXT4_FOLDERS_MAX: usize = 1 << 19;

/// Maximum total length of all paths. Further files are listed without a path.
pub const CHANGED_PATH_BYTES_MAX: usize = 64 << 20;

/// Maximum changed files listed. Further changes are only summed.
pub const CHANGED_FILES_MAX: usize = 1 << 17;

/// Maximum ranges over all files. Further files report only their number of changed bytes.
pub const CHANGED_FILE_RANGES_MAX: usize = 1 << 20;

/// Maximum page-granular ranges of a region, which take 64 MiB. Further ranges are widened to whole chunks.
pub const CHANGED_RANGES_MAX: usize = 1 << 22;

/// Chunks that a thread compares at a time.
pub const COMPARE_CHUNKS: usize = 16;

/// Maximum parse problems reported per file system.
pub const PROBLEMS_MAX: usize = 16;

/// Size of the chunk cache used while parsing a file system.
pub const EXT4_CACHE_BYTES: usize = 16 << 20;

/// Maximum changed file systems read per disk. The limits above apply to each, and partitions may overlap.
pub const FILE_SYSTEMS_MAX: usize = 16;

/// A file system may cost this many reads of extents or directory blocks per block of its size, so that a small,
/// damaged image fails quickly. An intact one needs about one.
pub(crate) const EXT4_READS_PER_BLOCK: u64 = 16;

/// Maximum data read from a file system, as a multiple of its size. More than once is needed only for hard links that
/// the host cannot keep.
pub(crate) const EXT4_DATA_PASSES_MAX: u64 = 2;

/// Bytes of a guest's file that are read at a time. It is a multiple of every block size.
pub(crate) const FILE_PIECE_BYTES: u64 = 1 << 20;

/// Maximum symbolic links followed in one path, as in Linux.
pub(crate) const LINKS_FOLLOWED_MAX: usize = 40;

/// Maximum size of a directory's listing in memory: about a million files.
pub(crate) const LISTING_BYTES_MAX: usize = 128 << 20;

/// Maximum size of the paths that a copy remembers for hard links: about a million of them.
pub(crate) const HARD_LINK_BYTES_MAX: usize = 256 << 20;

/// Maximum problems or warnings that a listing or a copy names. Further ones are only counted.
pub(crate) const REMARKS_MAX: usize = 1_000;

/// Maximum size of the extended attributes of one file. Without `ea_inode`, they fit into one block.
pub(crate) const ATTRIBUTE_BYTES_MAX: usize = 16 << 20;

/// Maximum size of a guest's `/etc/fstab`, and the maximum number of its lines that are applied.
pub(crate) const FSTAB_BYTES_MAX: u64 = 1 << 20;
pub(crate) const MOUNTS_MAX: usize = 256;
