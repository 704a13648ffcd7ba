//! Fuzz targets for the parsers of NBD, image headers and the guest's frames. They accept any bytes and must not panic.
//! Not a stable interface.

/// Parses an NBD client's bytes, starting at its flags.
pub fn nbd(bytes: &[u8]) {
    crate::disk::fuzz_nbd(bytes);
}

/// Parses the start of a disk image.
pub fn image_header(bytes: &[u8]) {
    let header = &bytes[..bytes.len().min(112)];
    let _ = crate::disk::image::inspect::check_header(header, std::path::Path::new("image"));
}

/// Filters a stream of the guest's frames.
pub fn frames(bytes: &[u8]) {
    crate::firewall::fuzzing::frames(bytes);
}

/// A valid input for [`frames`].
#[must_use]
pub fn frames_seed() -> Vec<u8> {
    crate::firewall::fuzzing::seed()
}

/// Turns a packet from the LAN into frames.
pub fn lan_packet(bytes: &[u8]) {
    crate::firewall::lan::offload::unpack(&mut bytes.to_vec(), |frame| assert!(frame.len() < bytes.len()));
}

/// Valid inputs for [`lan_packet`].
#[must_use]
pub fn lan_packet_seeds() -> Vec<Vec<u8>> {
    use crate::firewall::fuzzing::merged;

    vec![merged(6, [1_u8; 4].into(), 4, b"segments"), merged(17, [1_u8; 16].into(), 4, b"datagrams")]
}

/// Parses a request with which a disk server sends its writes to the node.
pub fn disk_stream(bytes: &[u8]) {
    crate::disk::stream::wire::fuzz(bytes);
}

/// A valid input for [`disk_stream`].
#[must_use]
pub fn disk_stream_seed() -> Vec<u8> {
    crate::disk::stream::wire::fuzz_seed()
}
