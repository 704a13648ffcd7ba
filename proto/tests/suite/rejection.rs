//! Invalid manifests and indexes are rejected with a reason, and never cause a panic.

use proptest::prelude::*;

use sustain_proto::{CodecError, KeyId, Manifest, ManifestError, SnapshotIndex, limits};

use crate::golden::{index, manifest};
use crate::strategies;

fn manifest_error(bytes: &[u8]) -> CodecError {
    match Manifest::decode(bytes).unwrap_err() {
        ManifestError::Codec(error) => error,
        other => panic!("{other}"),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn truncated_manifests(manifest in strategies::manifest()) {
        let (_, bytes) = manifest.encode().unwrap();
        for cut in 0..bytes.len() {
            prop_assert!(Manifest::decode(&bytes[..cut]).is_err(), "truncated at {}", cut);
        }
    }

    #[test]
    fn truncated_indexes(index in strategies::index()) {
        let (_, bytes) = index.encode().unwrap();
        for cut in 0..bytes.len() {
            prop_assert!(SnapshotIndex::decode(&bytes[..cut]).is_err(), "truncated at {}", cut);
        }
    }

    #[test]
    fn random_bytes_never_panic(body in proptest::collection::vec(any::<u8>(), 0..400)) {
        prop_assert!(Manifest::decode(&body).is_err());
        prop_assert!(SnapshotIndex::decode(&body).is_err());
        for magic in [b"SUSM", b"SUSi"] {
            let mut enveloped = magic.to_vec();
            enveloped.extend_from_slice(&[1, 0]);
            enveloped.extend_from_slice(&body);
            let _ = Manifest::decode(&enveloped);
            let _ = SnapshotIndex::decode(&enveloped);
        }
    }

    /// A manifest has one id: any modified input that still decodes is the canonical encoding of a different
    /// manifest.
    #[test]
    fn manifests_with_a_changed_byte(
        manifest in strategies::manifest(),
        at in any::<prop::sample::Index>(),
        flip in 1..=u8::MAX,
    ) {
        let (_, mut bytes) = manifest.encode().unwrap();
        let at = at.index(bytes.len());
        bytes[at] ^= flip;
        if let Ok((id, changed)) = Manifest::decode(&bytes) {
            prop_assert_ne!(&changed, &manifest);
            prop_assert_eq!(changed.encode().unwrap(), (id, bytes));
        }
    }
}

#[test]
fn wrong_magic_number() {
    let (_, manifest) = manifest().encode().unwrap();
    let (_, index) = index().encode().unwrap();
    assert!(matches!(manifest_error(&index), CodecError::Magic { format: "manifest" }));
    assert!(matches!(SnapshotIndex::decode(&manifest), Err(CodecError::Magic { format: "index" })));
    assert!(matches!(SnapshotIndex::decode(b""), Err(CodecError::Magic { format: "index" })));
}

#[test]
fn wrong_version() {
    let (_, mut bytes) = manifest().encode().unwrap();
    for (low, high, found) in [(0, 0, 0), (2, 0, 2), (1, 1, 257)] {
        bytes[4..6].copy_from_slice(&[low, high]);
        let error = manifest_error(&bytes);
        let is_reported = matches!(
            error,
            CodecError::Version { format: "manifest", expected: 1, found: reported } if reported == found
        );
        assert!(is_reported, "{error}");
    }
}

#[test]
fn trailing_bytes() {
    let (_, mut bytes) = manifest().encode().unwrap();
    bytes.extend_from_slice(&[0; 3]);
    assert!(matches!(manifest_error(&bytes), CodecError::Trailing { format: "manifest", bytes: 3 }));
    let (_, mut bytes) = index().encode().unwrap();
    bytes.push(0);
    assert!(matches!(SnapshotIndex::decode(&bytes), Err(CodecError::Trailing { bytes: 1, .. })));
}

#[test]
fn too_many_bytes() {
    let bytes = vec![0; limits::MANIFEST_BYTES_MAX + 1];
    assert!(matches!(manifest_error(&bytes), CodecError::TooLarge { format: "manifest", .. }));
}

/// An overlong varint would give the same snapshot a second id.
#[test]
fn non_canonical_manifest() {
    let mut manifest = manifest();
    manifest.term.counter = 1;
    let (_, mut bytes) = manifest.encode().unwrap();
    let counter_at = 6 + 1 + manifest.service.as_str().len() + KeyId::BYTES;
    assert_eq!(bytes[counter_at], 1);
    bytes.splice(counter_at..=counter_at, [0x81, 0x00]);
    assert!(matches!(manifest_error(&bytes), CodecError::NotCanonical { format: "manifest" }));
}

mod index_order {
    //! Names and positions must ascend, or an index could have two entries for one chunk.

    use super::*;

    /// Encodes an index from region names and the positions of zero chunks.
    fn encoded(regions: &[(&str, &[u8])]) -> Vec<u8> {
        let mut bytes = b"SUSi\x01\x00".to_vec();
        bytes.push(u8::try_from(regions.len()).unwrap());
        for (name, positions) in regions {
            bytes.push(u8::try_from(name.len()).unwrap());
            bytes.extend_from_slice(name.as_bytes());
            bytes.push(u8::try_from(positions.len()).unwrap());
            for position in *positions {
                bytes.extend_from_slice(&[*position, 0]);
            }
        }
        bytes
    }

    #[test]
    fn ascending_is_accepted() {
        let bytes = encoded(&[("disk0", &[0, 1, 9]), ("ram", &[])]);
        let index = SnapshotIndex::decode(&bytes).unwrap();
        assert_eq!(index.encode().unwrap().1, bytes);
    }

    #[test]
    fn anything_else_is_refused() {
        let cases: [&[(&str, &[u8])]; 4] = [
            &[("ram", &[1, 1])],
            &[("ram", &[2, 1])],
            &[("ram", &[]), ("ram", &[])],
            &[("ram", &[]), ("disk0", &[])],
        ];
        for case in cases {
            let result = SnapshotIndex::decode(&encoded(case));
            assert!(matches!(result, Err(CodecError::Body { .. })), "{case:?}");
        }
    }
}
