//! The format of the image.

use smoltcp::wire::TcpControl;

use super::{CLIENT, address, fail_over, read_all};
use crate::rig::{Rig, split};
use crate::{Entry, Image, ImageError, fuzzing};

/// The parts that are not zero, as the fuzz target takes them. A change needs a new magic number, not a new file.
const FIXTURE: &[u8] = include_bytes!("../../../dev/fuzz/corpus/gateway-image/seed-00");

fn fixture() -> Vec<u8> {
    let mut bytes = vec![0; Image::BYTES];
    for (at, part) in split(FIXTURE).map(|part| part.split_first_chunk().unwrap()) {
        bytes[u32::from_be_bytes(*at) as usize..][..part.len()].copy_from_slice(part);
    }
    bytes
}

#[test]
fn the_format_does_not_change() {
    assert_eq!(Image::BYTES, 37 << 20);
    assert_eq!(crc32fast::hash(FIXTURE), 0x9c6d_39cc);
    assert_eq!(fuzzing::image_seed(), FIXTURE);
    let (_, router) = Image::restore(fixture(), 2).unwrap();
    assert_eq!((router.connections(), router.output_bytes(), router.origin), (3, 1_200, Some(5)));
}

#[test]
fn another_size_or_magic_number_is_refused() {
    let (mut short, mut newer) = (fixture(), fixture());
    short.pop();
    newer[7] += 1;
    for bytes in [short, newer, vec![0; Image::BYTES]] {
        assert_eq!(Image::restore(bytes, 2).err(), Some(ImageError));
    }
}

#[test]
fn a_connection_does_not_inherit_the_output_of_one_with_its_slot_and_number() {
    let (mut rig, mut image) = (Rig::new(), Image::default());
    rig.released = 0;
    let (_, mut old) = rig.connect(address(CLIENT)).unwrap();
    rig.frame(&old.send(TcpControl::Psh, b"secret"));
    image.capture(&mut rig.router);
    rig.entry = Entry::default();
    rig.attach(2);
    rig.frame(&old.send(TcpControl::Rst, &[]));
    let (number, mut new) = rig.connect(address(CLIENT)).unwrap();
    rig.frame(&new.send(TcpControl::Psh, b"greeting"));
    image.capture(&mut rig.router);
    fail_over(&mut rig, &image);
    rig.released = 1;
    rig.settle();
    assert_eq!(read_all(&mut rig, number).0, b"greeting");
}
