//! The limits on connections and memory, and the cost of a change among many connections.

use std::collections::VecDeque;

use smoltcp::wire::TcpControl;

use super::random::stream;
use super::{CLIENT, address, fail_over, read_all};
use crate::limits::{CONNECTIONS_MAX, HANDSHAKES_MAX, OUTPUT_BYTES_MAX, OUTPUT_SHARE};
use crate::rig::{Rig, Socket, TCP_PORT, segment_of, settings, take_frames};
use crate::tcp::SCALE;
use crate::{Ending, Entry, Image, Received, Settings};

/// The output that one entry node may leave unconfirmed.
const NODE_BYTES: usize = OUTPUT_BYTES_MAX / (OUTPUT_SHARE + 1) * OUTPUT_SHARE;

/// Connections that all want the same ends. The socket at each index belongs to the next higher number.
fn crowd(count: usize) -> (Rig, Vec<Socket>) {
    let (mut rig, mut sockets) = (Rig::new(), Vec::new());
    rig.router.configure(Settings { has_real_addresses: false, ..settings() });
    (0..count as u32)
        .for_each(|host| _ = rig.entry.open(((0xcb00_0000 + host).to_be_bytes(), 7).into(), TCP_PORT));
    while sockets.len() < count {
        let opened: Vec<Socket> = rig.settle().iter().filter_map(|frame| Socket::of_syn(frame)).collect();
        assert!((1..=HANDSHAKES_MAX).contains(&opened.len()));
        for mut socket in opened {
            rig.frame(&socket.send(TcpControl::Syn, &[]));
            sockets.push(socket);
        }
    }
    rig.settle();
    (rig, sockets)
}

#[test]
fn a_client_beyond_the_limit_is_refused_without_a_commit() {
    let mut rig = Rig::new();
    rig.router.configure(Settings { connections_max: 1, ..settings() });
    rig.released = 0;
    let (first, _) = rig.connect(address(CLIENT)).unwrap();
    assert!(rig.connect(address(CLIENT)).is_none());
    assert_eq!(read_all(&mut rig, first + 1).1, Received::Failed(Ending::Full));
    rig.entry.close(first);
    assert!(rig.connect(address(CLIENT)).is_some());
}

#[test]
fn the_most_connections_with_the_most_output_survive_a_failover() {
    let ((mut rig, mut sockets), mut image) = (crowd(CONNECTIONS_MAX), Image::default());
    let extra = rig.entry.open(address(CLIENT), TCP_PORT);
    let mut send = |rig: &mut Rig, range: std::ops::Range<usize>| {
        for (socket, number) in sockets.iter_mut().zip(1..) {
            rig.frame(&socket.send(TcpControl::Psh, &stream(number, range.clone())));
        }
    };
    // Each chain begins with the last byte of a block, so that it needs the most blocks.
    let end = 507 + NODE_BYTES / CONNECTIONS_MAX;
    send(&mut rig, 0..507);
    let mut confirmable = Vec::new();
    rig.router.take(rig.tunnel.unwrap(), 1, &mut confirmable, usize::MAX).unwrap();
    rig.released = 0;
    send(&mut rig, 507..508);
    image.capture(&mut rig.router);
    rig.deliver(&[], &confirmable);
    rig.settle();
    send(&mut rig, 508..end);
    send(&mut rig, end..end + 1);
    assert_eq!(rig.router.output_bytes(), NODE_BYTES);
    assert_eq!(read_all(&mut rig, extra).1, Received::Failed(Ending::Full));
    image.capture(&mut rig.router);
    fail_over(&mut rig, &image);
    rig.released = 1;
    rig.settle();
    assert_eq!((rig.router.connections(), rig.router.output_bytes()), (CONNECTIONS_MAX, 0));
    for number in 1..=CONNECTIONS_MAX as u64 {
        assert_eq!(read_all(&mut rig, number), (stream(number, 0..end), Received::Pending));
    }
}

#[test]
fn one_change_among_ten_thousand_connections_touches_two_pages() {
    let ((mut rig, mut sockets), mut image) = (crowd(10_000), Image::default());
    image.capture(&mut rig.router);
    image.committed();
    rig.now_ms += 60_000;
    assert_eq!(rig.settle().len(), 0);
    image.capture(&mut rig.router);
    assert_eq!(image.changes(), []);
    rig.frame(&sockets[7_000].send(TcpControl::Psh, &[1; 1_000]));
    assert_eq!(rig.router.changed.len(), 1);
    image.capture(&mut rig.router);
    assert_eq!(image.changes().len(), 2);
}

/// Holds back more output than there is room for. The last connection gets none through.
fn congested() -> (Rig, Socket) {
    let (mut rig, mut sockets) = crowd(300);
    rig.released = 0;
    for socket in &mut sockets {
        rig.frame(&socket.send(TcpControl::None, &[1; 60_000]));
    }
    assert_eq!(window(&rig.settle(), sockets[299]), Some(0));
    (rig, sockets[299])
}

fn window(frames: &[Vec<u8>], socket: Socket) -> Option<u16> {
    let segments = frames.iter().filter_map(|frame| segment_of(frame));
    segments.filter(|(ends, _)| ends.guest == socket.ends.client).map(|(_, it)| it.window_len).next_back()
}

#[test]
fn windows_reopen_when_the_output_of_others_is_confirmed() {
    let (mut rig, last) = congested();
    rig.released = 1;
    assert_eq!(window(&rig.settle(), last), Some(1_024));
}

#[test]
fn a_silent_entry_node_leaves_room_for_the_output_of_others() {
    let (mut rig, _) = congested();
    (rig.tunnel, rig.entry) =
        (rig.call(|router, moment| router.attach([8; 32], 1, moment)), Entry::default());
    rig.entry.attach();
    rig.released = 1;
    let (number, mut socket) = rig.connect(address(CLIENT)).unwrap();
    rig.frame(&socket.send(TcpControl::Psh, &[1; 60_000]));
    rig.settle();
    assert_eq!(read_all(&mut rig, number).0.len(), 60_000);
}

/// A download from a guest that sends all it may. The tunnel delivers `bytes_per_ms` after `delay_ms`. Returns the
/// bytes per millisecond that arrive in the second half, and the most unconfirmed output in that time.
fn download(bytes_per_ms: usize, delay_ms: u64) -> (usize, usize) {
    const STEP_MS: u64 = 10;
    const HALF_MS: u64 = 24_000;
    let mut rig = Rig::new();
    let (number, mut socket) = rig.connect(address(CLIENT)).unwrap();
    let (mut edge, mut link) = (socket.output + 1_000, VecDeque::new());
    let (mut arrived, mut backlog) = (0, 0);
    while rig.now_ms < 2 * HALF_MS {
        // Everything stalls once.
        rig.now_ms += if rig.now_ms / STEP_MS == 400 { 5_000 } else { STEP_MS };
        for frame in rig.call(|router, moment| take_frames(router.transmit(moment))) {
            let Some((_, segment)) = segment_of(&frame) else { continue };
            edge = segment.ack_number.unwrap() + (usize::from(segment.window_len) << SCALE);
        }
        while socket.output < edge {
            let count = (edge - socket.output).min(60_000);
            rig.frame(&socket.send(TcpControl::None, &vec![1; count]));
        }
        let unconfirmed = rig.router.output_bytes();
        let (mut up, mut down) = (Vec::new(), Vec::new());
        rig.router.take(rig.tunnel.unwrap(), 1, &mut down, bytes_per_ms * STEP_MS as usize).unwrap();
        link.push_back(down);
        let down =
            if link.len() as u64 > delay_ms / STEP_MS { link.pop_front().unwrap() } else { Vec::new() };
        rig.deliver(&[], &down);
        let count = read_all(&mut rig, number).0.len();
        rig.entry.take(&mut up, usize::MAX);
        rig.deliver(&up, &[]);
        if rig.now_ms > HALF_MS {
            (arrived, backlog) = (arrived + count, backlog.max(unconfirmed));
        }
    }
    (arrived / HALF_MS as usize, backlog)
}

#[test]
fn a_download_fills_the_link_with_a_short_backlog() {
    // The tunnel sends whole turns of 16 KiB, so this is its lowest rate.
    let (rate, backlog) = download(1_600, 40);
    assert!(rate >= 1_600 && backlog < 1_600 * 400, "{rate} bytes per ms, {backlog} bytes unconfirmed");
    let (rate, _) = download(9_800, 100);
    assert!(rate >= 9_800, "{rate} bytes per ms on a fast link");
    let (rate, _) = download(1_600, 600);
    assert!(rate >= 1_600, "{rate} bytes per ms with a long delay");
}

#[test]
fn the_saved_output_of_a_download_stays_in_long_runs() {
    let mut rig = Rig::new();
    let mut image = Image::default();
    let (number, mut socket) = rig.connect(address(CLIENT)).unwrap();
    let mut link = VecDeque::new();
    let mut runs = 0;
    for round in 1..=250_u8 {
        let count = 9_000 + usize::from(round) * 7_919 % 7_000;
        rig.frame(&socket.send(TcpControl::None, &vec![round; count]));
        image.capture(&mut rig.router);
        let blocks = image.bytes()[crate::image::BLOCKS_AT..].chunks(512).take(2_000);
        let is_new = Vec::from_iter(blocks.map(|block| block[256] == round));
        runs += is_new.chunk_by(|one, next| one == next).filter(|run| run[0]).count();
        let mut down = Vec::new();
        rig.router.take(rig.tunnel.unwrap(), 1, &mut down, usize::MAX).unwrap();
        link.push_back(down);
        if link.len() > 2 {
            rig.deliver(&[], &link.pop_front().unwrap());
            read_all(&mut rig, number);
            let mut up = Vec::new();
            rig.entry.take(&mut up, usize::MAX);
            rig.deliver(&up, &[]);
        }
    }
    assert!((250..280).contains(&runs), "{runs} runs");
}

#[test]
fn connections_that_the_guest_ignores_do_not_slow_an_upload() {
    let (mut rig, _) = crowd(200);
    for number in 2..=200 {
        rig.entry.write(number, b"banned").unwrap();
    }
    for _ in 0..10 {
        rig.now_ms += 1_000;
        rig.settle();
    }
    rig.entry.write(1, &[1; 60_000]).unwrap();
    assert!(rig.settle().concat().len() > 60_000);
}
