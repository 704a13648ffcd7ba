//! Tests of the names that openings ask for.

use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;

use super::fuzzing::{client_hello, opening, read, seeds};
use super::*;

fn named(name: &str) -> Result<Asked, Refusal> {
    Ok(Asked::Name(name.to_owned()))
}

#[test]
fn requests_name_the_host_that_a_server_would_choose() {
    for (request, expected) in [
        ("GET / HTTP/1.1\r\nhOsT:\ta.org:8080 \r\n", named("a.org")),
        ("\r\nOPTIONS * HTTP/1.1\nX-Host: b.org\nHost: a.org\n", named("a.org")),
        ("GET http://a.org:80/ HTTP/1.1\r\nHost: b.org\r\n", named("a.org")),
        ("GET //b.org/?http://b.org/ü HTTP/1.1\r\nHost: a.org\r\n", named("a.org")),
        ("GET / HTTP/1.1\r\nHost: [::1]:80\r\n", named("[::1]")),
        ("GET / HTTP/1.1\r\nHost: a.org", Ok(Asked::Undecided)),
        ("POST / HTTP/1.0\r\n\r\nHost: a.org\r\n", Ok(Asked::NoName)),
        ("GET / HTTP/1.1\r\nHost:\r\n", Ok(Asked::NoName)),
        ("GET / HTTP/1.1\r\nHost: a.org b.org\r\n", Err(Refusal::Malformed)),
        ("GET / HTTP/1.1\r\nHost: a.org@b.org\r\n", Err(Refusal::Malformed)),
        ("PRI * HTTP/2.0\r\n", Err(Refusal::Malformed)),
        ("SSH-2.0-OpenSSH_9.2\r\n", Err(Refusal::Malformed)),
    ] {
        assert_eq!(read(request.as_bytes(), 1), expected, "{request}");
        assert_eq!(read(request.as_bytes(), 4_096), expected, "{request}");
    }
}

#[test]
fn the_name_must_end_within_the_limit() {
    let request = |padding| format!("GET /{} HTTP/1.1\r\nHost: a\r\n", "x".repeat(padding));
    let room = OPENING_BYTES_MAX - request(0).len();
    assert_eq!(read((request(room) + "Cookie: more").as_bytes(), 1_000), named("a"));
    assert_eq!(read(request(room + 1).as_bytes(), 1_000), Err(Refusal::TooLarge));
    assert_eq!(read(&client_hello(Some("a"), OPENING_BYTES_MAX, 16_384), 1_000), Err(Refusal::TooLarge));
}

#[test]
fn a_client_hello_may_lack_a_name_or_have_tiny_records() {
    assert_eq!(read(&client_hello(None, 32, 100), 1), Ok(Asked::NoName));
    for record_bytes in 1..8 {
        assert_eq!(read(&client_hello(Some("a"), 1_216, record_bytes), 1), named("a"), "{record_bytes}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_client_hello_of_any_shape_gives_its_name(
        name in "([a-z0-9]{1,20}\\.){0,4}[a-z]{2,6}",
        dot in "\\.?",
        key_bytes in 1..24_000_usize,
        record_bytes in prop_oneof![20..200_usize, 200..=16_384_usize],
        piece_bytes in prop_oneof![1..10_usize, 10..9_000_usize],
        early_data: Vec<u8>,
    ) {
        let hello = client_hello(Some(&format!("{name}{dot}")), key_bytes, record_bytes);
        prop_assert_eq!(read(&hello[..hello.len() - 1], piece_bytes), Ok(Asked::Undecided));
        prop_assert_eq!(read(&[hello, early_data].concat(), piece_bytes), named(&name));
    }

    #[test]
    fn a_request_of_any_shape_gives_its_name(
        name in "[a-zA-Z0-9.-]{1,40}",
        port in "(:[0-9]{1,4})?",
        fields in "(X-[a-z]{1,9}: [ -~]{0,40}\r\n){0,150}",
        piece_bytes in 1..2_000_usize,
    ) {
        let request = format!("PUT /a HTTP/1.1\r\n{fields}Host: {name}{port}\r\n{fields}\r\n");
        prop_assert_eq!(read(request.as_bytes(), piece_bytes), named(&name));
    }

    #[test]
    fn a_damaged_opening_reads_the_same_in_pieces(mut bytes in select(seeds()), damage: [(Index, u8); 2]) {
        for (place, byte) in damage {
            *place.get_mut(&mut bytes) = byte;
        }
        opening(&bytes);
    }
}
