//! Entry points for fuzzing the parsers of stored data. None may panic on any input. This is not a stable interface.

use std::io;
use std::path::Path;

use sustain_proto::limits::{CHUNK_BYTES, INDEX_BYTES_MAX};
use sustain_proto::{ServiceName, decode, encode};
use sustain_seal::NONCE_BYTES;

use crate::format::block::{BLOCK_BYTES_MAX, Decoder, Encoding};
use crate::format::directory::{PackDirectory, directory_context};
use crate::format::node::Node;
use crate::format::pack_ends::{HEADER_BYTES, TRAILER_BYTES, Trailer};
use crate::format::pages::PageMap;
use crate::format::secret::{Secret, Secrets};
use crate::format::service_key::ServiceKey;
use crate::fragments::StoredSheet;
use crate::fragments::append::example;
use crate::fragments::reader::check_record;
use crate::fragments::record::with_check;
use crate::fragments::scan::scan;
use crate::gc::named_pins;
use crate::state::catalog::inventory::Inventory;
use crate::state::journal;
use crate::state::journal::contents::Changes;
use crate::state::keys::{KeyRing, Keys, source};
use crate::state::packs::file::{read_directory, read_ends};
use crate::sys::disk::DiskFile;
use crate::verify::scrub_log::{self, ScrubLog};

/// The secret from which the key of [`SERVICE`] is derived. The corpus's packs are encrypted under that key.
pub const SECRET: [u8; 32] = [7; 32];
/// The service that the corpus's packs belong to.
pub const SERVICE: &str = "mail";

fn secrets() -> Option<(ServiceName, Secrets)> {
    let service = ServiceName::new(SERVICE).ok()?;
    let secrets = Secrets::one(Secret::from_bytes(SECRET)).of_service(&service);
    Some((service, secrets))
}

fn key() -> Option<ServiceKey> {
    secrets().map(|(_, secrets)| secrets.newest().key())
}

#[derive(Debug)]
struct InMemory<'a>(&'a [u8]);

impl DiskFile for InMemory<'_> {
    fn number(&self) -> io::Result<u64> {
        Ok(0)
    }

    fn bytes(&self) -> io::Result<u64> {
        Ok(self.0.len() as u64)
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let start = usize::try_from(offset).unwrap_or(usize::MAX);
        let found = start.checked_add(buf.len()).and_then(|end| self.0.get(start..end));
        buf.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, _offset: u64, _buf: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn set_bytes(&self, _bytes: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn punch(&self, _offset: u64, _bytes: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn sync(&self) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }
}

/// Parses a pack file: its header, trailer, directory and every block.
pub fn pack(bytes: &[u8]) {
    let mut ring = KeyRing::default();
    if let Some((service, secrets)) = secrets() {
        ring.set(&service, Some(&secrets));
    }
    let file = InMemory(bytes);
    let Ok(directory) = read_directory(Path::new("pack"), &file, &Keys::new(ring, None, true)) else {
        return;
    };
    walk(&directory, bytes);
}

/// Parses the plaintext of a directory, which any holder of the key could have written.
pub fn directory(plain: &[u8]) {
    let Some(key) = key() else { return };
    // Only the directory knows the total size of the blocks, so the input supplies it first.
    let Some((length, plain)) = plain.split_first_chunk::<4>() else { return };
    let offset = HEADER_BYTES as u64 + u64::from(u32::from_le_bytes(*length) % (1 << 27));
    let (nonce, mut encrypted) = ([0; NONCE_BYTES], plain.to_vec());
    if key.cipher().seal(nonce, &directory_context(offset, &key), &mut encrypted).is_err() {
        return;
    }
    let trailer = Trailer { offset, directory_bytes: encrypted.len(), key: key.id(), nonce };
    let pack_bytes = offset + encrypted.len() as u64 + TRAILER_BYTES as u64;
    let Ok(trailer) = Trailer::decode(&trailer.encode(), pack_bytes) else { return };
    if let Ok(directory) = PackDirectory::open(key, &trailer, encrypted) {
        walk(&directory, &[]);
    }
}

/// Extracts inputs for [`directory`] and [`block`] from a pack encrypted under [`SECRET`].
#[must_use]
pub fn opened(pack: &[u8]) -> Option<(Vec<u8>, Vec<Vec<u8>>)> {
    let key = key()?;
    let file = InMemory(pack);
    let trailer = read_ends(Path::new("pack"), &file).ok()?;
    let start = usize::try_from(trailer.offset).ok()?;
    let mut plain = pack.get(start..start + trailer.directory_bytes)?.to_vec();
    key.cipher().open(trailer.nonce, &directory_context(trailer.offset, &key), &mut plain).ok()?;
    let length = u32::try_from(trailer.offset - HEADER_BYTES as u64).ok()?;
    let directory =
        PackDirectory::open(key, &trailer, pack[start..start + trailer.directory_bytes].to_vec()).ok()?;
    let mut blocks = Vec::new();
    for (number, block) in (0_u32..).zip(directory.blocks()) {
        let start = block.offset as usize;
        let mut stored = pack.get(start..start + block.stored_bytes as usize)?.to_vec();
        directory.decrypt_block(number, &mut stored).ok()?;
        let encoding =
            [Encoding::Raw, Encoding::Zstd, Encoding::Delta].iter().position(|e| *e == block.encoding)?;
        let pages = directory.chunks_of(number).next().map_or(0, |chunk| directory.chunk(chunk).pages.bits());
        let mut head = vec![encoding as u8];
        head.extend_from_slice(&block.plain_bytes.to_le_bytes());
        head.extend_from_slice(&pages.to_le_bytes());
        head.push(0);
        blocks.push([head, stored].concat());
    }
    Some(([length.to_le_bytes().to_vec(), plain].concat(), blocks))
}

/// Performs every query that reading a pack makes of its directory.
fn walk(directory: &PackDirectory, file: &[u8]) {
    let Ok(mut decoder) = Decoder::new() else { return };
    for id in directory.chunk_ids() {
        assert!(directory.find(&id).is_some(), "a listed chunk was not found");
    }
    for (number, block) in (0_u32..).zip(directory.blocks()) {
        let (start, stored) = (block.offset as usize, block.stored_bytes as usize);
        let mut data = Vec::new();
        if let Some(bytes) = file.get(start..start.saturating_add(stored)) {
            let mut bytes = bytes.to_vec();
            if directory.decrypt_block(number, &mut bytes).is_ok() {
                let _ = decoder.decode(block.encoding, &bytes, &[], block.plain_bytes as usize, &mut data);
            }
        }
        for chunk in directory.chunks_of(number) {
            let (entry, start) = (directory.chunk(chunk), directory.start_of(chunk));
            assert!(
                start + entry.data_bytes() <= block.plain_bytes as usize,
                "a chunk lies outside its block"
            );
            let (mut plain, reference) = (vec![0; entry.plain_bytes as usize], vec![1; CHUNK_BYTES]);
            let part = data.get(start..start + entry.data_bytes()).unwrap_or_default();
            let _ = entry.pages.assemble(part, &reference, &[], &mut plain);
            for page in 0..16 {
                let _ = entry.pages.data_range(entry.plain_bytes as usize, page);
            }
        }
        directory.shared_by(directory.chunks_of(number));
    }
}

/// Decodes a decrypted block. The input is the encoding, the claimed length, the page map and then the bytes.
pub fn block(bytes: &[u8]) {
    let Some((head, rest)) = bytes.split_first_chunk::<10>() else { return };
    let encoding = [Encoding::Raw, Encoding::Zstd, Encoding::Delta][usize::from(head[0] % 3)];
    let plain_bytes =
        u32::from_le_bytes([head[1], head[2], head[3], head[4]]) as usize % (BLOCK_BYTES_MAX + 1);
    let pages = PageMap::from_bits(u32::from_le_bytes([head[5], head[6], head[7], head[8]]));
    let (prefix, stored) = rest.split_at(rest.len().min(usize::from(head[9])));
    let Ok(mut decoder) = Decoder::new() else { return };
    let (bytes, mut data) = (plain_bytes.min(INDEX_BYTES_MAX), Vec::new());
    if decoder.decode(encoding, stored, prefix, bytes, &mut data).is_ok() {
        let mut plain = vec![0; CHUNK_BYTES];
        let _ = pages.assemble(&data, &plain.clone(), &plain.clone(), &mut plain);
    }
}

/// Parses a node of a base's tree, and checks that it survives a round trip.
pub fn node(bytes: &[u8]) {
    let Ok(node) = Node::decode(bytes) else { return };
    let _ = node.summary();
    assert!(node.encode().is_ok_and(|again| Node::decode(&again).is_ok_and(|again| again == node)));
}

/// Extracts inputs for [`node`] from a pack encrypted under [`SECRET`].
#[must_use]
pub fn nodes_of(pack: &[u8]) -> Vec<Vec<u8>> {
    let mut ring = KeyRing::default();
    if let Some((service, secrets)) = secrets() {
        ring.set(&service, Some(&secrets));
    }
    let directory = read_directory(Path::new("pack"), &InMemory(pack), &Keys::new(ring, None, true));
    let (Ok(directory), Ok(mut decoder)) = (directory, Decoder::new()) else { return Vec::new() };
    let mut nodes = Vec::new();
    for (number, block) in (0_u32..).zip(directory.blocks()) {
        let (start, mut data) = (block.offset as usize, Vec::new());
        let mut stored = pack.get(start..start + block.stored_bytes as usize).unwrap_or_default().to_vec();
        if directory.decrypt_block(number, &mut stored).is_ok()
            && decoder.decode(block.encoding, &stored, &[], block.plain_bytes as usize, &mut data).is_ok()
        {
            let range = |chunk| {
                directory.start_of(chunk)..directory.start_of(chunk) + directory.chunk(chunk).data_bytes()
            };
            let chunks = directory.chunks_of(number).filter_map(|chunk| data.get(range(chunk)));
            nodes.extend(chunks.filter(|chunk| Node::decode(chunk).is_ok()).map(<[u8]>::to_vec));
        }
    }
    nodes
}

/// Parses a pin file.
pub fn pin(bytes: &[u8]) {
    named_pins::try_decode(bytes);
}

/// Parses the scrub log, and checks that it survives a round trip.
pub fn checked(bytes: &[u8]) {
    let Ok(read) = decode::<ScrubLog>(scrub_log::FORMAT, bytes) else { return };
    if let Ok(again) = encode(scrub_log::FORMAT, &read) {
        assert!(decode::<ScrubLog>(scrub_log::FORMAT, &again).is_ok_and(|twice| twice == read));
    }
}

/// Parses every header and complete record of a segment, and does so again with a corrected first checksum.
pub fn segment(bytes: &[u8]) {
    read_segment(bytes);
    if let Some(bytes) = with_check(bytes) {
        read_segment(&bytes);
    }
}

fn read_segment(bytes: &[u8]) {
    let (path, file) = (Path::new("segment"), InMemory(bytes));
    let Ok(scanned) = scan(path, &file) else { return };
    for record in &scanned.records {
        assert!(record.end() <= bytes.len() as u64, "a record lies outside its segment");
        let _ = check_record(path, &file, record);
    }
}

/// Builds a segment with one fragment and a mark. Returns `None` if the fragment manifest does not list the fragment.
#[must_use]
pub fn segment_of(salt: [u8; 16], sheet: &StoredSheet, index: u8, fragment: &[u8]) -> Option<Vec<u8>> {
    example(salt, sheet, index, fragment).ok()
}

/// Parses a journal of either format. Checksums would stop most mutations, so it also treats the input as the body of
/// each frame of a format 2 journal, and applies that to an inventory.
pub fn journal(bytes: &[u8]) {
    journal::load::try_read(bytes);
    let (mut inventory, mut rest) = (Inventory::default(), bytes);
    while let Ok(((mut changes, remove, add), after)) = postcard::take_from_bytes::<(Changes, _, _)>(rest) {
        (changes.remove.paging, changes.add.paging, rest) = (remove, add, after);
        inventory.change(&changes, None);
        for (pack, page) in inventory.paging.absent.keys() {
            assert!(inventory.awaits(pack) && !inventory.is_whole(page), "an absent pack was overlooked");
        }
    }
}

/// Parses a file as secrets and as a key note.
pub fn key_file(bytes: &[u8]) {
    if let Ok(text) = std::str::from_utf8(bytes) {
        let _ = Secrets::parse(text);
        let _ = source::parse(text);
    }
}
