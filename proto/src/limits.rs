//! Limits on everything that is stored or sent. Each is checked on both write and read.

/// Chunk size: the fixed grid that divides regions. Memory and disks are block-structured, so a fixed grid finds
/// changes; 64 KiB keeps an index entry (about 40 bytes) under 0.1 % of its data.
pub const CHUNK_BYTES: usize = 64 * 1024;

/// Maximum region size: 16 TiB, so that a grid position fits in 28 bits.
pub const REGION_BYTES_MAX: u64 = 16 << 40;

/// Maximum regions per snapshot. A VM has one for memory, one for device state and one per disk.
pub const REGIONS_MAX: usize = 32;

/// Size at which a pack is closed and the next one started. It bounds the cost of resending a pack after a broken
/// connection. A guess.
pub const PACK_BYTES_TARGET: u64 = 16 << 20;

/// Maximum pack size: the target plus one record and the directory.
pub const PACK_BYTES_MAX: u64 = 160 << 20;

/// Maximum records per pack. Tiny records (chunks of a repeated pattern) reach this before the target size.
pub const PACK_RECORDS_MAX: usize = 1 << 16;

/// Maximum size of an encoded manifest. A typical one is under 4 KiB; this allows for 1,500 packs.
pub const MANIFEST_BYTES_MAX: usize = 64 * 1024;

/// Maximum packs per manifest.
pub const MANIFEST_PACKS_MAX: usize = 1_500;

/// Maximum data in a format 2 snapshot, before compression. With as much dead data again, its packs fit in the list.
pub const DATA_BYTES_MAX: u64 = 6 << 40;

/// Maximum packs that the manifest of a format 2 base lists itself. Older ones are in pages.
pub const DIRECT_PACKS_MAX: usize = 128;

/// Maximum pages of a pack list. They are half full on average or more, so they hold at least 12 TiB of full packs.
pub const PAGES_MAX: usize = 768;

/// Maximum packs per page of a pack list.
pub const PAGE_PACKS_MAX: usize = 2_048;

/// Maximum size of an encoded page. An entry has at most 57 bytes, and typically 44.
pub const PAGE_BYTES_MAX: usize = 128 * 1024;

/// The highest number in a pack list, low enough that additions cannot overflow.
pub const PACK_NUMBER_MAX: u64 = 1 << 48;

/// Maximum packs of a format 2 delta. A snapshot that needs more is stored as a base.
pub const DELTA_PACKS_MAX: usize = 1_024;

/// Maximum entries in the index of a format 2 delta: 4 GiB of chunks. It bounds the memory for reading a delta. A
/// snapshot that differs more is stored as a base.
pub const DELTA_CHUNKS_MAX: u64 = 1 << 16;

/// Maximum extensions per manifest.
pub const EXTENSIONS_MAX: usize = 16;

/// Maximum total size of a manifest's extensions. Larger records belong in a region.
pub const EXTENSIONS_BYTES_MAX: usize = 1_024;

/// Maximum source snapshots that a rebased base lists.
pub const CAME_FROM_MAX: usize = 16;

/// Maximum retained snapshots that a rebased base lists; the rebase may retain more. A manifest with every list at
/// its limit still fits.
pub const HELD_MAX: usize = 100;

/// Maximum parents of a snapshot: none for the first, usually one, two for a merge.
pub const PARENTS_MAX: usize = 2;

/// Maximum entries of an index over all regions: 128 GiB of chunks. Unlike the size limit, this bounds the decoder's
/// memory (about 80 bytes per entry).
pub const INDEX_ENTRIES_MAX: usize = 2 << 20;

/// Maximum parts of a delta's index. Each is at least twice as large as the next, so a few cover any index.
pub const INDEX_PARTS_MAX: usize = 24;

/// Maximum size of an encoded index: [`INDEX_ENTRIES_MAX`] entries of at most 38 bytes, plus the names.
pub const INDEX_BYTES_MAX: usize = 80 << 20;

/// Maximum frame size on the control lane: heartbeats, probes, ballots.
pub const CONTROL_FRAME_BYTES_MAX: usize = 64 * 1024;

/// Maximum frame size on the forward lane: a service name or a refusal. A peer may open a thousand streams on this
/// lane, and each buffers a frame.
pub const FORWARD_FRAME_BYTES_MAX: usize = 4 * 1024;

/// Maximum frame size on the bulk lane: manifests and pack lists. Raw pack bytes are not framed.
pub const BULK_FRAME_BYTES_MAX: usize = 1 << 20;

/// Maximum length of a service name.
pub const SERVICE_NAME_BYTES_MAX: usize = 63;

/// Maximum length of a pin name.
pub const PIN_NAME_BYTES_MAX: usize = 63;

/// Maximum length of a region name.
pub const REGION_NAME_BYTES_MAX: usize = 32;

/// Maximum snapshots listed in one message; the newest are sent.
pub const MESSAGE_SNAPSHOTS_MAX: usize = 4_096;

/// Maximum pack ids in one message: those of a base plus those of a delta.
pub const MESSAGE_PACKS_MAX: usize = 2 * MANIFEST_PACKS_MAX;

/// Maximum length of each list in a service's fork history, so that all of them fit in a control frame.
pub const FORKS_MAX: usize = 128;

/// Maximum run records per service. A record has at most 250 bytes, so all fit in a control frame.
pub const RUNS_MAX: usize = 192;

/// Maximum branches in a node's view of a service: as many as the cluster replicates.
pub const TIPS_MAX: usize = 16;

/// Maximum settings by which nodes compare their definitions of a service.
pub const DEFINITION_SETTINGS_MAX: usize = 32;

/// Maximum snapshots in a ballot. A summary is under 200 bytes, so all fit in a control frame.
pub const CONTROL_SNAPSHOTS_MAX: usize = 256;

/// Maximum failed snapshots in a ballot. If this many fail, the snapshots are unlikely to be the cause, and no more
/// are skipped. A guess.
pub const CONTROL_FAILED_MAX: usize = 16;

/// Size of a hash group, the unit of verification: a power-of-two number of BLAKE3 chunks. Its chaining value adds
/// 0.05 %.
pub const GROUP_BYTES: u64 = 64 << 10;

/// Maximum groups whose chaining values one message requests: 1 GiB of pieces, 512 KiB of values.
pub const MESSAGE_GROUPS_MAX: usize = 1 << 14;

/// Maximum pieces whose group lists one message requests.
pub const MESSAGE_PIECES_MAX: usize = 256;

/// Maximum fragment manifests in one message, so that the largest fit in a frame.
pub const MESSAGE_SHEETS_MAX: usize = 64;

/// Maximum piece ranges that one message requests.
pub const MESSAGE_RANGES_MAX: usize = 256;

/// Maximum total size of the ranges in one message.
pub const MESSAGE_RANGE_BYTES_MAX: u64 = 16 << 20;

/// Maximum ranges of a part that one message requests.
pub const MESSAGE_ASKED_RANGES_MAX: usize = 64;

/// Maximum alternative sources named in a redirect.
pub const MESSAGE_HINTS_MAX: usize = 16;

/// Maximum groups in a part: those of the largest pack. Their chaining values fit in a bulk frame.
pub const PART_GROUPS_MAX: usize = PACK_BYTES_MAX.div_ceil(GROUP_BYTES) as usize;

/// Maximum length of a string (a reason, an address) in a message.
pub const MESSAGE_TEXT_BYTES_MAX: usize = 1_024;

/// Minimum extent size. Below this, a shard would be smaller than its overhead.
pub const EXTENT_BYTES_MIN: u32 = 4 << 10;

/// Maximum extent size. Encoding holds one extent in memory, plus as much again for every `needed` fragments
/// produced.
pub const EXTENT_BYTES_MAX: u32 = 4 << 20;

/// Maximum size of an encoded fragment manifest: 255 ids, a service name and a few numbers.
pub const SHEET_BYTES_MAX: usize = 9_000;

/// Maximum length of a node name.
pub const NODE_NAME_BYTES_MAX: usize = 63;

/// Maximum length of a failure domain label.
pub const DOMAIN_BYTES_MAX: usize = 63;

/// Maximum size of a signed roster statement: two ids, a name, an address, a label and a few numbers.
pub const STATEMENT_BYTES_MAX: usize = 512;

/// Maximum roster facts in one message. Each is at most 400 bytes, so all fit in a control frame.
pub const MESSAGE_FACTS_MAX: usize = 150;

/// Maximum services sent to a joining node.
pub const OFFERED_MAX: usize = 64;

/// Maximum size of one service definition sent to a joining node.
pub const DEFINITION_BYTES_MAX: usize = 4_096;

/// Maximum total size of those definitions, so that they fit in a control frame with the roster facts.
pub const DEFINITIONS_BYTES_MAX: usize = 16 * 1_024;

/// Maximum facts in a roster outline, at 8 bytes each.
pub const OUTLINE_FACTS_MAX: usize = 8_000;

/// Maximum addresses that a node's configuration gives for it.
pub const NODE_ADDRESSES_MAX: usize = 6;

/// Maximum host names among them. Two of the greatest length fit one packet with the rest.
pub const NODE_HOST_NAMES_MAX: usize = 2;
