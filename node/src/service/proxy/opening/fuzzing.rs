//! The fuzz target for the first bytes on a shared port, and its inputs.

use super::{Asked, Opening, Refusal, TLS_HANDSHAKE};
use crate::config::Hostname;

/// Checks that the result does not depend on how the bytes are split into reads.
pub fn opening(bytes: &[u8]) {
    let whole = read(bytes, usize::MAX);
    assert_eq!(read(bytes, 1 + bytes.len() % 61), whole);
    if let Ok(Asked::Name(name)) = whole {
        let matching = Hostname::matching(Some(&name));
        assert!(name.parse().ok().is_none_or(|hostname| matching.contains(&hostname)));
    }
}

/// Valid openings for `git.example.org`.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    vec![
        client_hello(Some("git.example.org"), 1_216, 500),
        client_hello(Some("git.example.org"), 32, 16_384),
        b"GET / HTTP/1.1\r\nAccept: */*\r\nHost: Git.example.org.:80\r\n\r\n".to_vec(),
        b"\r\nGET http://git.example.org/ HTTP/1.0\n\n".to_vec(),
    ]
}

/// Pushes the bytes in pieces until there is a result, and checks that the opening keeps every piece.
pub(super) fn read(bytes: &[u8], piece_bytes: usize) -> Result<Asked, Refusal> {
    let mut opening = Opening::default();
    let mut pushed = 0;
    for piece in bytes.chunks(piece_bytes) {
        pushed += piece.len();
        let asked = opening.push(piece);
        if asked != Ok(Asked::Undecided) {
            assert_eq!(opening.into_bytes(), bytes[..pushed]);
            return asked;
        }
    }
    Ok(Asked::Undecided)
}

/// Builds a ClientHello whose name follows a post-quantum key share, in records of at most `record_bytes`.
pub(super) fn client_hello(name: Option<&str>, key_bytes: usize, record_bytes: usize) -> Vec<u8> {
    let field = |tag: &[u8], body: &[u8]| [tag, &(body.len() as u16).to_be_bytes(), body].concat();
    let extension = |kind: u8, list: &[u8]| field(&[0, kind], &field(&[], list));
    let signature_algorithms = extension(13, &[4, 3]);
    let key_share = extension(51, &field(&[0x11, 0xec], &vec![7; key_bytes]));
    let server_name = name.map(|name| extension(0, &field(&[0], name.as_bytes()))).unwrap_or_default();
    let version_and_random = [3; 34];
    let session_cipher_and_compression = [0, 0, 2, 0x13, 1, 1, 0];
    let body = field(
        &[&version_and_random[..], &session_cipher_and_compression].concat(),
        &[signature_algorithms, key_share, server_name].concat(),
    );
    field(&[1, 0], &body).chunks(record_bytes).flat_map(|part| field(&[TLS_HANDSHAKE, 3, 1], part)).collect()
}
