//! Logic: turns the packets that a packet socket receives into ordinary frames.
//!
//! The host merges consecutive segments and leaves checksums unfinished, and says so in a `virtio_net_hdr` (Virtio 1.2,
//! section 5.1.6). The guest's card has no offloads.

/// The size of a `virtio_net_hdr`.
pub(super) const HEADER_BYTES: usize = 10;

const NEEDS_CHECKSUM: u8 = 1;
const ETHERNET_BYTES: usize = 14;
/// The largest frame that a guest takes by default, and a TCP payload that fits into it with any options.
const FRAME_BYTES_MAX: usize = 1_514;
const SEGMENT_BYTES: usize = 1_380;
const TCP: u8 = 6;
const UDP: u8 = 17;
const FIN_AND_PSH: u8 = 0x09;
const CWR: u8 = 0x80;

/// Passes the frames of a packet to `emit`. Returns none if the packet is malformed.
pub(crate) fn unpack(packet: &mut [u8], mut emit: impl FnMut(&[u8])) -> Option<()> {
    let (header, frame) = packet.split_first_chunk_mut::<HEADER_BYTES>()?;
    let number = |at: usize| usize::from(u16::from_le_bytes([header[at], header[at + 1]]));
    let is_merged = header[1] != 0;
    if is_merged {
        return split(frame, number(4), emit);
    }
    // Some cards merge segments without saying so. They have verified the checksums, which splitting replaces.
    if frame.len() > FRAME_BYTES_MAX && header[0] != 0 && is_whole_tcp(frame) {
        return split(frame, SEGMENT_BYTES, emit);
    }
    if header[0] & NEEDS_CHECKSUM != 0 {
        // The field already has the sum of the pseudo-header.
        let transport = frame.get_mut(number(6)..)?;
        put(transport, number(8), checksum(&[transport]))?;
    }
    emit(frame);
    Some(())
}

/// Whether a frame has a TCP segment that is no fragment.
fn is_whole_tcp(frame: &[u8]) -> bool {
    match frame.get(12..24) {
        Some([0x08, 0x00, .., flags, 0, _, TCP]) => flags & 0x3f == 0,
        Some([0x86, 0xdd, .., TCP, _, _, _]) => true,
        _ => false,
    }
}

/// Cuts the payload of a TCP or UDP packet into parts of `part_bytes`, each with its own headers.
fn split(frame: &[u8], part_bytes: usize, mut emit: impl FnMut(&[u8])) -> Option<()> {
    let ip = frame.get(ETHERNET_BYTES..)?;
    let is_ipv4 = ip.first()? >> 4 == 4;
    let ip_bytes = if is_ipv4 { usize::from(ip[0] & 0x0f) * 4 } else { 40 };
    let protocol = *ip.get(if is_ipv4 { 9 } else { 6 })?;
    let addresses = ip.get(if is_ipv4 { 12..20 } else { 8..40 })?;
    let transport_bytes = match protocol {
        TCP => usize::from(ip.get(ip_bytes + 12)? >> 4) * 4,
        UDP => 8,
        _ => return None,
    };
    let (headers, payload) = frame.split_at_checked(ETHERNET_BYTES + ip_bytes + transport_bytes)?;
    if part_bytes == 0 || ip_bytes < 20 || (protocol == TCP && transport_bytes < 20) {
        return None;
    }
    for (number, part) in payload.chunks(part_bytes).enumerate() {
        let mut frame = [headers, part].concat();
        let (ip, transport) = frame[ETHERNET_BYTES..].split_at_mut(ip_bytes);
        let length = u16::try_from(transport.len()).ok()?;
        if is_ipv4 {
            put(ip, 2, length.checked_add(ip_bytes as u16)?)?;
            put(ip, 4, u16::from_be_bytes([ip[4], ip[5]]).wrapping_add(number as u16))?;
            put(ip, 10, 0)?;
            put(ip, 10, checksum(&[ip]))?;
        } else {
            put(ip, 4, length)?;
        }
        if protocol == TCP {
            let offset = number * part_bytes;
            let sequence = transport[4..].first_chunk_mut::<4>()?;
            *sequence = u32::from_be_bytes(*sequence).wrapping_add(offset as u32).to_be_bytes();
            if offset > 0 {
                transport[13] &= !CWR;
            }
            if offset + part.len() < payload.len() {
                transport[13] &= !FIN_AND_PSH;
            }
        } else {
            put(transport, 4, length)?;
        }
        let checksum_at = if protocol == TCP { 16 } else { 6 };
        put(transport, checksum_at, 0)?;
        put(
            transport,
            checksum_at,
            checksum(&[addresses, &[0, protocol], &length.to_be_bytes(), transport]),
        )?;
        emit(&frame);
    }
    Some(())
}

fn put(bytes: &mut [u8], at: usize, value: u16) -> Option<()> {
    *bytes.get_mut(at..)?.first_chunk_mut()? = value.to_be_bytes();
    Some(())
}

/// The Internet checksum (RFC 1071) of parts, of which only the last may have an odd length. It is never zero, because
/// UDP reserves that value.
fn checksum(parts: &[&[u8]]) -> u16 {
    let mut sum = 0_u64;
    for part in parts {
        let (words, rest) = part.as_chunks();
        sum += rest.first().map_or(0, |byte| u64::from(*byte) << 8);
        sum += words.iter().map(|word| u64::from(u16::from_be_bytes(*word))).sum::<u64>();
    }
    !((sum % 0xffff) as u16)
}
