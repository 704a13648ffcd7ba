//! Tests of the router, the entry node and the image together.

mod capacity;
mod damage;
#[path = "../../../testdata/frozen/mod.rs"]
mod frozen;
mod golden;
mod image;
mod kernel;
mod lan;
mod random;
mod sim;
mod tcp;
mod udp;

use std::net::SocketAddr;

use crate::rig::Rig;
use crate::{Image, Received};

const CLIENT: &str = "203.0.113.9:7";
const CLIENT_V6: &str = "[2001:db8::9]:7";

fn address(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

/// Continues from this image with a new router.
fn fail_over(rig: &mut Rig, image: &Image) {
    rig.resume(Image::restore(image.bytes().to_vec(), 2).unwrap().1);
}

/// All output that a connection has now, and what follows it.
fn read_all(rig: &mut Rig, number: u64) -> (Vec<u8>, Received) {
    let (mut all, mut buffer) = (Vec::new(), [0; 4_096]);
    loop {
        match rig.entry.read(number, &mut buffer) {
            Received::Bytes(count) => all.extend(&buffer[..count]),
            other => return (all, other),
        }
    }
}
