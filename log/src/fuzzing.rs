//! Entry points for fuzzing, and their seeds. None may panic on any input. This is not a stable interface.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{Held, KeyId, NodeId, Region, RegionName, SnapshotId, Term};
use sustain_store::disk::{DiskFile, RealDisk};
use sustain_store::{RegionSource, ServiceKey};

use crate::chain::Chain;
use crate::checkpoint::capture::Capture;
use crate::checkpoint::codec::CheckpointKey;
use crate::checkpoint::overlay::Overlay;
use crate::checkpoint::replay::{Base, Opening, decrypt, decrypt_beside};
use crate::checkpoint::sealed::Sealer;
use crate::entry::{Entry, Header, Point, Position, Voter};
use crate::file::frame::seal;
use crate::file::packs::Packs;
use crate::file::segments::{Segments, encode_frame, prefix};
use crate::file::table::{MAGIC, TABLE_BYTES};
use crate::file::v1::{checksummed, load};
use crate::limits::VOTER_AWAY_MS;
use crate::piece::PackPiece;
use crate::protocol::election::{Election, Plan};
use crate::protocol::leader::Leader;
use crate::protocol::messages::{Reply, Request, decode, encode};
use crate::protocol::replica::{Record, Replica};
use crate::protocol::route::{Inbox, Route, RouteLoad, RouteSample, ToReplica};
use crate::protocol::voters::Member;

const NODES: [NodeId; 2] = [NodeId::from_bytes([1; 32]), NodeId::from_bytes([2; 32])];
const TERM: Term = Term { counter: 1, node: NODES[0], nonce: 0 };

fn held() -> [SnapshotSummary; 2] {
    let id = SnapshotId::from_bytes([0; 32]);
    [1, 2].map(|seq| SnapshotSummary { id, term: TERM, origin: None, seq, durable: false, whole: true })
}

fn members() -> Vec<Member> {
    NODES.map(|node| Member { node, site: None, is_reachable: true }).into()
}

fn leader() -> Leader {
    let mut leader = Leader::new(0, TERM, vec![Voter { node: NODES[0], incarnation: 0 }], 0);
    leader.restart_at(Held { term: TERM, seq: 1 });
    leader.append(vec![1; 3], Some(Held { term: TERM, seq: 2 }));
    leader
}

/// Splits the input into messages, each with its length.
fn split(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let length = u32::from_le_bytes(*bytes.first_chunk()?) as usize;
        let message;
        (message, bytes) = bytes.split_at_checked(length.checked_add(4)?)?;
        Some(message)
    })
}

fn serve(replica: &mut Replica, request: &Request) -> Reply {
    if let Some(record) = replica.decide(request, &held()) {
        assert!(replica.apply(record), "a record that is written must apply");
    }
    let reply = replica.answer(request, &held());
    assert!(encode(&reply).is_ok_and(|bytes| decode(&bytes[4..]).as_ref() == Ok(&reply)));
    reply
}

/// Leads for a moment, and returns the requests to both nodes.
fn lead(leader: &mut Leader, now_ms: u64) -> Vec<Request> {
    leader.tick(now_ms, &members());
    if leader.has_room() {
        leader.append(vec![2], None);
    }
    assert!(leader.committed() <= leader.last_index() && leader.voters().len() <= crate::limits::VOTERS_MAX);
    NODES.into_iter().filter_map(|node| leader.request_for(node)).collect()
}

/// Runs an election on a reply to a promise, and leads the term that results.
fn elect(reply: &Reply, is_forced: bool) {
    let Reply::Standing(standing) = reply else { return };
    let mut election = Election::new(NODES[0], members(), is_forced);
    NODES.into_iter().for_each(|node| election.promised(node, (**standing).clone()));
    let _ = election.begin(is_forced);
    let mut leader = match election.decide(&held()[0]) {
        Ok((Plan::Replay { from, .. }, voters)) => Leader::continuing(0, TERM, voters, Chain::new(from)),
        Ok((_, voters)) => Leader::new(0, TERM, voters, election.last_index()),
        Err(_) => return,
    };
    for now_ms in [0, VOTER_AWAY_MS] {
        lead(&mut leader, now_ms);
        NODES.into_iter().for_each(|node| leader.replied(node, reply.clone()));
        leader.restart_at(Held { term: TERM, seq: 2 });
    }
}

/// Messages, each of which is passed to a replica as a request, and to a leader and elections as a reply.
pub fn messages(bytes: &[u8]) {
    let (mut replica, mut leader) = (Replica::new(0), leader());
    let mut inbox = Inbox::default();
    for (number, message) in split(bytes).enumerate() {
        match ToReplica::decode(&message[4..]) {
            Ok(ToReplica::Request(request)) => elect(&serve(&mut replica, &request), false),
            Ok(ToReplica::Pass(pass)) => inbox.put(number as u64, &pass),
            Ok(ToReplica::Named(named)) => {
                serve(&mut replica, &inbox.take(&named).unwrap_or_else(|| named.expired()));
            }
            Err(_) => {}
        }
        if let Ok(reply) = decode(&message[4..]) {
            [false, true].into_iter().for_each(|is_forced| elect(&reply, is_forced));
            NODES.into_iter().for_each(|node| leader.replied(node, reply.clone()));
            lead(&mut leader, number as u64 * VOTER_AWAY_MS / 4);
        }
    }
}

/// A replica's requests, replies and records while it follows a leader and then promises to a candidate.
fn conversation() -> [Vec<u8>; 3] {
    let (mut replica, mut leader, mut streams) = (Replica::new(0), leader(), [const { Vec::new() }; 3]);
    let term = Term { counter: 2, ..TERM };
    let mut later = [Request::Promise { term }, Request::Fetch { term, after: 2 }].into_iter();
    for round in 0..7 {
        let request = if round < 4 { leader.request_for(NODES[0]) } else { later.next() };
        let request = request.unwrap_or(Request::Promise { term: TERM });
        streams[2].extend(replica.decide(&request, &held()).iter().flat_map(encode).flatten());
        let reply = serve(&mut replica, &request);
        streams[0].extend(encode(&request).unwrap_or_default());
        streams[1].extend(encode(&reply).unwrap_or_default());
        leader.replied(NODES[0], reply);
        leader.append(vec![round], None);
    }
    streams
}

/// Seeds for [`messages`].
#[must_use]
pub fn message_seeds() -> Vec<Vec<u8>> {
    let [requests, replies, _] = conversation();
    let mut route = Route::default();
    route.committed(0, RouteSample { delay_ms: 1_000, ..RouteSample::default() });
    route.choose(0, NODES.into(), 0);
    let mut routed = Vec::new();
    for request in split(&requests).flat_map(|message| decode(&message[4..])) {
        let (message, pass) = route.send(NODES[0], request, RouteLoad::default());
        routed
            .extend(pass.map(ToReplica::Pass).iter().chain([&message]).flat_map(ToReplica::encode).flatten());
    }
    vec![requests, replies, routed]
}

fn with_checksums(bytes: &[u8]) -> Vec<u8> {
    split(bytes).flat_map(checksummed).collect()
}

/// A log's file, and the frames of one without their magic numbers and checksums.
pub fn file(bytes: &[u8]) {
    for bytes in [bytes, &with_checksums(bytes)] {
        let mut replica = Replica::new(0);
        assert!(!load(&mut replica, 1, bytes).is_ok_and(|last| last.end > bytes.len()));
        let term = replica.promised.unwrap_or(TERM);
        elect(&serve(&mut replica, &Request::Promise { term }), true);
        serve(&mut replica, &Request::Fetch { term, after: 1 });
    }
}

/// Seeds for [`file()`].
#[must_use]
pub fn file_seeds() -> Vec<Vec<u8>> {
    let [_, _, records] = conversation();
    let frames = [encode(&(7_u64, 1_u64, 1_u64)).unwrap_or_default(), records].concat();
    assert!(load(&mut Replica::new(0), 1, &with_checksums(&frames)).is_ok());
    vec![with_checksums(&frames), frames]
}

/// A file in memory that cannot be changed.
#[derive(Debug)]
struct FixedFile(Vec<u8>);

impl DiskFile for FixedFile {
    fn number(&self) -> io::Result<u64> {
        Ok(1)
    }

    fn bytes(&self) -> io::Result<u64> {
        Ok(self.0.len() as u64)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        buffer.copy_from_slice(&self.0[offset as usize..][..buffer.len()]);
        Ok(())
    }

    fn write_at(&self, _: u64, _: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn set_bytes(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn punch(&self, _: u64, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn sync(&self) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// Reads a file of segments that consists of a table and frames, each given as its length and its body.
fn read_segments(bytes: &[u8]) -> (Replica, bool) {
    let mut messages = split(bytes);
    let mut file = seal([MAGIC, messages.next().unwrap_or_default()].concat());
    file.resize(2 * TABLE_BYTES as usize, 0);
    for message in messages {
        file.extend(seal([&prefix(file.len() as u64 - 2 * TABLE_BYTES), message].concat()));
    }
    file.resize(file.len() + 4_096, 0);
    let mut replica = Replica::new(0);
    // No file can lie below this path, so a frame that has left out a piece is damaged.
    let packs = Packs::new(Arc::new(RealDisk), Path::new("/dev/null/log"));
    let is_intact = matches!(Segments::read(Box::new(FixedFile(file)), packs, &mut replica, 1, 0), Ok(Ok(_)));
    (replica, is_intact)
}

/// The table and the frames of a log's file of segments, without their prefixes and checksums.
pub fn segments(bytes: &[u8]) {
    let (mut replica, _) = read_segments(bytes);
    let term = replica.promised.unwrap_or(TERM);
    elect(&serve(&mut replica, &Request::Promise { term }), true);
    serve(&mut replica, &Request::Fetch { term, after: 1 });
}

/// Seeds for [`segments`].
#[must_use]
pub fn segments_seeds() -> Vec<Vec<u8>> {
    let [_, _, records] = conversation();
    let table = (7_u64, 1_u64, None::<Term>, None::<Point>, 0_u64, 0_u64, 512_u64, Vec::from_iter(0..8_u16));
    let mut seed = encode(&table).unwrap_or_default();
    for record in split(&records).filter_map(|message| decode::<Record>(&message[4..]).ok()) {
        let frame = encode_frame(0, &record, &[]).unwrap_or_default();
        seed.extend(&frame[16..frame.len() - 16]);
    }
    let (replica, is_intact) = read_segments(&seed);
    assert!(is_intact && replica.chain.is_some_and(|chain| chain.entries().count() > 0));
    vec![seed]
}

/// A region of this size, whose bytes all have this value.
struct Filled(u64, u8);

impl RegionSource for Filled {
    fn bytes(&self) -> u64 {
        self.0
    }

    fn read_at(&self, _: u64, buffer: &mut [u8]) -> io::Result<()> {
        buffer.fill(self.1);
        Ok(())
    }
}

/// A region of this size, which has one fixed stream of random bytes from this offset on.
struct Noise(u64, u64);

impl RegionSource for Noise {
    fn bytes(&self) -> u64 {
        self.0
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let mut stream = blake3::Hasher::new().finalize_xof();
        stream.set_position(self.1 + offset);
        stream.fill(buffer);
        Ok(())
    }
}

/// A snapshot of zeros.
struct Zeros(CheckpointKey);

impl Base for Zeros {
    fn read_chunk(&mut self, _: &RegionName, _: u64, _: &mut [u8]) -> io::Result<()> {
        Ok(())
    }

    fn key(&mut self, _: KeyId) -> Option<&CheckpointKey> {
        Some(&self.0)
    }
}

fn restored() -> (Overlay, Vec<Region>, Zeros) {
    let region = |(name, bytes)| Some(Region { name: RegionName::new(name).ok()?, bytes });
    let regions: Vec<Region> = [("ram", 1 << 30), ("state", 0)].into_iter().filter_map(region).collect();
    let mut key = CheckpointKey::new(KeyId::from_bytes([1; 8]), &[1; 32]);
    key.packs = Some(ServiceKey::derive(&[1; 32]));
    (Overlay::new(Held { term: TERM, seq: 1 }, &regions), regions, Zeros(key))
}

/// A checkpoint as a payload, as its plaintext, and as a piece that its plaintext follows. The digest is checked last,
/// so the changes are read regardless.
pub fn checkpoint(bytes: &[u8]) {
    let (mut overlay, _, mut base) = restored();
    let _ = match PackPiece::of(bytes) {
        Some(piece) => {
            let position = Position { term: TERM, index: 1 };
            let header = Header { position, previous: [0; 32], voters: Vec::new(), snapshot: None };
            let plain = &bytes[piece.in_payload().end..];
            overlay.replay_carrier(
                &Entry::new(header, bytes.to_vec()),
                (base.0.id(), plain),
                Opening::Always,
                &mut base,
            )
        }
        None => {
            overlay.replay_plain(&decrypt(bytes, &mut base).unwrap_or_else(|_| bytes.to_vec()), &mut base)
        }
    };
    for region in overlay.changes().regions.values() {
        for range in region.ranges().into_iter().filter(|range| !range.is_empty()) {
            assert!(region.read_at(range.end - 1, &mut [0]).is_ok());
        }
    }
}

/// Seeds for [`checkpoint`]: a changed page, a resized region, a page with two copies, an excerpt, a zeroed range,
/// and sealed chunks.
#[must_use]
pub fn checkpoint_seeds() -> Vec<Vec<u8>> {
    let seed = |(changed, state_bytes)| {
        let (mut overlay, regions, mut base) = restored();
        overlay.allow_copies(true);
        let mut capture = Capture::default();
        capture.add(&overlay, &regions[0].name, &Filled(regions[0].bytes, 1), Some(&[changed])).ok()?;
        capture.add(&overlay, &regions[1].name, &Filled(state_bytes, 2), None).ok()?;
        let payload = overlay.commit(capture, &base.0).ok()?;
        Some([decrypt(&payload, &mut base).ok()?, payload])
    };
    let mut seeds: Vec<Vec<u8>> =
        [(70_000..70_001, 0), (0..0, 10), (0..12_000, 0)].into_iter().filter_map(seed).flatten().collect();
    seeds.extend(excerpt_seed());
    seeds.extend(zeroed_seed());
    seeds.extend(sealed_seed());
    assert_eq!(seeds.len(), 9);
    seeds
}

/// A piece with four chunks, and the plaintext of its checkpoint.
fn sealed_seed() -> Option<Vec<u8>> {
    let (mut overlay, regions, mut base) = restored();
    let mut capture = Capture::unchanged(&overlay);
    let pages = (0..65).map(|page| (page, vec![page as u8; 4_096])).collect();
    capture.add_writes(&overlay, &regions[0].name, &pages, &[]).ok()?;
    let payload = overlay.commit_sealing(capture, &base.0, Some((&mut Sealer::new(0), true))).ok()?;
    let piece = PackPiece::of(&payload)?;
    let (start, checkpoint) = payload.split_at(piece.in_payload().end);
    Some([start, &decrypt_beside(Some(piece), checkpoint, &mut base).ok()?.1].concat())
}

/// The plaintext of a checkpoint with a zeroed range, and a page in that.
fn zeroed_seed() -> Option<Vec<u8>> {
    let (mut overlay, regions, mut base) = restored();
    let mut capture = Capture::unchanged(&overlay);
    let pages = BTreeMap::from([(20, vec![1; 4_096])]);
    let zeroed = 3..50;
    capture.add_writes(&overlay, &regions[0].name, &pages, &[zeroed]).ok()?;
    decrypt(&overlay.commit(capture, &base.0).ok()?, &mut base).ok()
}

/// The plaintext of a checkpoint with two pages, across whose boundary lies an excerpt.
fn excerpt_seed() -> Option<Vec<u8>> {
    let (mut overlay, regions, mut base) = restored();
    overlay.allow_copies(true);
    let mut capture = Capture::default();
    let page = 4_096..8_192;
    capture.add(&overlay, &regions[0].name, &Noise(regions[0].bytes, 0), Some(&[page])).ok()?;
    capture.add(&overlay, &regions[1].name, &Noise(8_192, 777), None).ok()?;
    let payload = overlay.commit(capture, &base.0).ok()?;
    assert!(payload.len() < 9_000, "the seed has no excerpt");
    decrypt(&payload, &mut base).ok()
}
