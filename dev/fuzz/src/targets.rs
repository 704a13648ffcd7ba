//! The fuzz targets. Besides not panicking, decoded values must encode again, and round-trip where that is checkable.

use std::collections::BTreeSet;

use sustain_gossip::membership::{Swim, SwimConfig};
use sustain_proto::join::{JoinAnswer, JoinRequest, Token};
use sustain_proto::wire::{AnyRequest, Lane, Message, Reply, Request, Response};
use sustain_proto::{
    FRAME_HEADER_BYTES, FrameHeader, NodeId, PackPage, Sheet, SnapshotIndex, VersionedManifest, decode_frame,
    encode_frame,
};

/// A fuzz target.
#[derive(Debug, Clone, Copy)]
pub struct Target {
    /// Its name, which is also its directory in the corpus.
    pub name: &'static str,
    /// Runs the parser on arbitrary input.
    pub run: fn(&[u8]),
}

const fn target(name: &'static str, run: fn(&[u8])) -> Target {
    Target { name, run }
}

/// All targets.
pub const TARGETS: [Target; 40] = [
    target("pack", sustain_store::fuzzing::pack),
    target("directory", sustain_store::fuzzing::directory),
    target("block", sustain_store::fuzzing::block),
    target("manifest", manifest),
    target("index", index),
    target("node", sustain_store::fuzzing::node),
    target("page", page),
    target("frame", frame),
    target("pin", sustain_store::fuzzing::pin),
    target("pin-report", sustain_failover::pins::fuzzing::report),
    target("checked", sustain_store::fuzzing::checked),
    target("key-file", sustain_store::fuzzing::key_file),
    target("journal", sustain_store::fuzzing::journal),
    target("segment", sustain_store::fuzzing::segment),
    target("sheet", sheet),
    target("ext4", sustain_inspect::fuzzing::ext4),
    target("nbd", sustain_vmdriver::fuzzing::nbd),
    target("disk-stream", sustain_vmdriver::fuzzing::disk_stream),
    target("image-header", sustain_vmdriver::fuzzing::image_header),
    target("join", join),
    target("swim", swim),
    target("datagram", sustain_gossip::path_fuzzing::datagram),
    target("keeper", sustain_gossip::replicator::fuzzing::messages),
    target("partitions", sustain_inspect::fuzzing::partitions),
    target("boot-files", sustain_vmdriver::images::fuzzing::boot_files),
    target("definitions", sustain_node::definitions::fuzzing::messages),
    target("recovery-file", sustain_node::definitions::fuzzing::recovery_file),
    target("archive", sustain_archive::fuzzing::texts),
    target("dns", sustain_node::dns_fuzzing::message),
    target("opening", sustain_node::opening_fuzzing::opening),
    target("guest-frames", sustain_vmdriver::fuzzing::frames),
    target("lan-packet", sustain_vmdriver::fuzzing::lan_packet),
    target("log-messages", sustain_log::fuzzing::messages),
    target("log-file", sustain_log::fuzzing::file),
    target("log-segments", sustain_log::fuzzing::segments),
    target("checkpoint", sustain_log::fuzzing::checkpoint),
    target("gateway-frames", sustain_gateway::fuzzing::frames),
    target("gateway-router", sustain_gateway::fuzzing::to_router),
    target("gateway-entry", sustain_gateway::fuzzing::to_entry),
    target("gateway-image", sustain_gateway::fuzzing::image),
];

/// A manifest must have exactly one encoding, or nodes would disagree on its id.
fn manifest(bytes: &[u8]) {
    let Ok((id, manifest)) = VersionedManifest::decode(bytes) else { return };
    assert!(manifest.encode().is_ok_and(|(same, encoded)| same == id && encoded == bytes));
}

fn index(bytes: &[u8]) {
    let Ok(index) = SnapshotIndex::decode(bytes) else { return };
    let again =
        |(_, encoded): (_, Vec<u8>)| SnapshotIndex::decode(&encoded).is_ok_and(|again| again == index);
    assert!(index.encode().is_ok_and(again));
}

/// A page of a pack list, which any member can send.
fn page(bytes: &[u8]) {
    let Ok(page) = PackPage::decode(bytes) else { return };
    assert!(PackPage::is_page(bytes) && page.summary().packs as usize == page.packs.len());
    assert!(
        page.encode().is_ok_and(|(_, encoded)| PackPage::decode(&encoded).is_ok_and(|again| again == page))
    );
}

/// A fragment manifest from a peer, and the sizes computed from it before it is verified.
fn sheet(bytes: &[u8]) {
    let Ok(sheet) = Sheet::decode(bytes) else { return };
    if sheet.check().is_ok() {
        assert!(sheet.cut.fragment_bytes(sheet.pack.bytes) <= sheet.pack.bytes.max(1));
        assert!(sheet.encode().is_ok_and(|again| Sheet::decode(&again).is_ok_and(|again| again == sheet)));
    }
}

/// An invitation token as text, and the frames of the join protocol.
fn join(bytes: &[u8]) {
    if let Some(token) = std::str::from_utf8(bytes).ok().and_then(|text| text.parse::<Token>().ok()) {
        let same = |text: String| text.parse::<Token>().is_ok_and(|again| again == token);
        assert!(token.to_text().is_ok_and(same));
    }
    let Some((header, body)) = bytes.split_first_chunk::<FRAME_HEADER_BYTES>() else { return };
    let bytes_max = Lane::Control.frame_bytes_max();
    let Ok(header) = FrameHeader::decode(header, bytes_max) else { return };
    let Some(body) = body.get(..header.body_bytes) else { return };
    if let Ok(request) = decode_frame::<JoinRequest>(body, bytes_max) {
        // Validation must not panic; the result is irrelevant.
        let _ = request.details.check();
        assert!(encode_frame(&request, bytes_max).is_ok());
    }
    if let Ok(answer) = decode_frame::<JoinAnswer>(body, bytes_max) {
        assert!(encode_frame(&answer, bytes_max).is_ok());
    }
}

/// The cluster members for the `swim` target. The second one is the sender.
#[must_use]
pub fn swimmers() -> BTreeSet<NodeId> {
    (1..=4).map(|number| NodeId::from_bytes([number; 32])).collect()
}

/// SWIM packets from one member to another, each prefixed with a two-byte length.
fn swim(bytes: &[u8]) {
    let (members, mut now_ms) = (swimmers(), 0);
    let (me, from) = (NodeId::from_bytes([1; 32]), NodeId::from_bytes([2; 32]));
    let mut swim = Swim::new(me, &members, SwimConfig::default(), now_ms, 1);
    let mut rest = bytes;
    while let Some((length, after)) = rest.split_first_chunk::<2>() {
        let (packet, after) = after.split_at(usize::from(u16::from_le_bytes(*length)).min(after.len()));
        rest = after;
        swim.datagram(from, packet, now_ms);
        now_ms += 400;
        swim.tick(now_ms);
    }
    assert!(swim.wake_ms() > now_ms || bytes.len() < 2);
}

/// A frame, decoded under the limit of each lane.
fn frame(bytes: &[u8]) {
    let Some((header, body)) = bytes.split_first_chunk::<FRAME_HEADER_BYTES>() else { return };
    for lane in Lane::ALL {
        let bytes_max = lane.frame_bytes_max();
        let Ok(header) = FrameHeader::decode(header, bytes_max) else { continue };
        let Some(body) = body.get(..header.body_bytes) else { continue };
        if let Ok(message) = decode_frame::<Message>(body, bytes_max) {
            assert!(encode_frame(&message, bytes_max).is_ok());
        }
        if let Ok(request) = decode_frame::<Request>(body, bytes_max)
            && request.check().is_ok()
        {
            assert!(encode_frame(&request, bytes_max).is_ok());
        }
        if let Ok(call @ (AnyRequest::Call(..) | AnyRequest::Definitions(_))) =
            AnyRequest::decode(body, bytes_max)
        {
            assert!(call.lane() != lane || call.encode().is_ok());
        }
        if let Ok(reply) = decode_frame::<Reply>(body, bytes_max) {
            assert!(encode_frame(&reply, bytes_max).is_ok());
        }
        if let Ok(response) = decode_frame::<Response>(body, bytes_max)
            && response.check().is_ok()
        {
            assert!(encode_frame(&response, bytes_max).is_ok());
        }
    }
}
