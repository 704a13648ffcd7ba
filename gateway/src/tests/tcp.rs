//! What the simulator's guest does not do, or would recover from by itself.

use smoltcp::wire::{NdiscNeighborFlags, NdiscRepr, TcpControl, TcpRepr};

use super::{CLIENT, CLIENT_V6, address, fail_over, read_all};
use crate::rig::{GUEST_V6, Rig, Socket, TCP_PORT, bare, discovery, from_guest, segment_of};
use crate::{Ending, Image, Received};

fn segments(frames: &[Vec<u8>]) -> Vec<TcpRepr<'_>> {
    frames.iter().filter_map(|frame| segment_of(frame)).map(|(_, segment)| segment).collect()
}

/// The SYNs that the router sends in this time.
fn wait(rig: &mut Rig, duration_ms: u64) -> Vec<Socket> {
    let (end_ms, mut frames) = (rig.now_ms + duration_ms, rig.settle());
    while let Some(due_ms) = rig.router.due_ms().filter(|due_ms| *due_ms <= end_ms) {
        rig.now_ms = rig.now_ms.max(due_ms);
        frames.extend(rig.settle());
    }
    frames.iter().filter_map(|frame| Socket::of_syn(frame)).collect()
}

#[test]
fn output_is_acknowledged_from_within_a_window_that_was_taken_back() {
    let mut rig = Rig::new();
    let (number, mut socket) = rig.connect(address(CLIENT)).unwrap();
    rig.entry.write(number, &[1; 3_000]).unwrap();
    rig.settle();
    socket.window = 0;
    rig.frame(&socket.send(TcpControl::Psh, b"answer"));
    let frames = rig.settle();
    let numbers: Vec<_> = segments(&frames).iter().map(|it| (it.seq_number, it.ack_number)).collect();
    assert_eq!(numbers, [(socket.input, Some(socket.output))]);
}

#[test]
fn duplicate_acknowledgments_cause_a_retransmission_but_window_updates_do_not() {
    let mut rig = Rig::new();
    let (number, mut socket) = rig.connect(address(CLIENT)).unwrap();
    socket.window = 1_000;
    rig.frame(&socket.send(TcpControl::None, &[]));
    rig.entry.write(number, b"request").unwrap();
    rig.settle();
    for (growth, expected) in [(100, 0), (0, 1)] {
        for _ in 0..3 {
            socket.window += growth;
            rig.frame(&socket.send(TcpControl::None, &[]));
        }
        assert_eq!(rig.settle().len(), expected);
    }
}

#[test]
fn the_guest_hears_when_a_stalled_client_reads_again() {
    let mut rig = Rig::new();
    let (number, mut socket) = rig.connect(address(CLIENT)).unwrap();
    (0..8).for_each(|_| _ = rig.frame(&socket.send(TcpControl::None, &[1; 8_192])));
    assert_eq!(segments(&rig.settle()).last().unwrap().window_len, 0);
    assert_eq!(read_all(&mut rig, number).0.len(), 64 << 10);
    assert!(segments(&rig.settle()).last().unwrap().window_len >= 1_024);
}

#[test]
fn a_connection_replaces_one_that_the_guest_still_has() {
    let mut rig = Rig::new();
    let number = rig.entry.open(address(CLIENT), TCP_PORT);
    let mut socket = wait(&mut rig, 0)[0];
    let stale = socket.input + 70_000;
    rig.frame(&from_guest(socket.ends, bare(TcpControl::None, socket.output, Some(stale))));
    let frames = rig.settle();
    let sent: Vec<_> = segments(&frames).iter().map(|it| (it.control, it.seq_number)).collect();
    socket.input = stale + (1 << 16);
    assert_eq!(sent, [(TcpControl::Rst, stale), (TcpControl::Syn, socket.input - 1)]);
    rig.frame(&socket.send(TcpControl::Syn, &[]));
    rig.frame(&socket.send(TcpControl::Fin, b"hello"));
    rig.settle();
    assert_eq!(read_all(&mut rig, number), (b"hello".to_vec(), Received::End));
}

#[test]
fn clients_with_the_same_ends_get_different_ports() {
    let mut rig = Rig::new();
    let [first, second] = [(); 2].map(|()| rig.connect(address(CLIENT)).unwrap().1.ends.client);
    assert_eq!(first, address(CLIENT));
    assert!(second.ip() == first.ip() && second.port() != first.port());
}

#[test]
fn a_restored_router_draws_out_a_reset_that_was_lost() {
    let (mut rig, mut image) = (Rig::new(), Image::default());
    let (_, socket) = rig.connect(address(CLIENT)).unwrap();
    image.capture(&mut rig.router);
    fail_over(&mut rig, &image);
    assert_eq!(segments(&rig.settle())[0].ack_number, Some(socket.output));
}

#[test]
fn the_end_of_the_input_is_not_given_to_two_merged_branches() {
    for is_saved in [false, true] {
        let (mut rig, mut image) = (Rig::new(), Image::default());
        rig.entry.set_merged(true);
        let (number, _) = rig.connect(address(CLIENT)).unwrap();
        image.capture(&mut rig.router);
        rig.entry.shut_down(number);
        assert_eq!(segments(&rig.settle())[0].control, TcpControl::Fin);
        if is_saved {
            image.capture(&mut rig.router);
        }
        fail_over(&mut rig, &image);
        assert!(segments(&rig.settle()).iter().all(|segment| segment.control != TcpControl::Fin));
        assert_eq!(read_all(&mut rig, number).1, Received::Failed(Ending::Lost));
    }
}

#[test]
fn an_ipv6_client_that_is_refused_or_unheard_arrives_over_ipv4() {
    for is_refused in [true, false] {
        let mut rig = Rig::new();
        rig.now_ms += 1;
        rig.entry.open(address(CLIENT_V6), TCP_PORT);
        let mut socket = wait(&mut rig, 0)[0];
        assert_eq!((socket.ends.client, socket.ends.guest.ip()), (address(CLIENT_V6), GUEST_V6.into()));
        if is_refused {
            rig.frame(&socket.send(TcpControl::Rst, &[]));
            let mut canary = wait(&mut rig, 0)[0];
            rig.frame(&canary.send(TcpControl::Rst, &[]));
        }
        let last = wait(&mut rig, if is_refused { 0 } else { 10_000 }).pop().unwrap();
        assert!(last.ends.client.to_string().starts_with("198.19."), "{last:?}");
    }
}

#[test]
fn a_ban_of_an_ipv6_client_is_not_circumvented() {
    let mut rig = Rig::new();
    rig.now_ms += 1;
    let number = rig.entry.open(address(CLIENT_V6), TCP_PORT);
    wait(&mut rig, 300);
    let flags = NdiscNeighborFlags::SOLICITED;
    rig.frame(&discovery(GUEST_V6, NdiscRepr::NeighborAdvert { flags, target_addr: GUEST_V6, lladdr: None }));
    assert!(wait(&mut rig, 60_000).iter().all(|socket| socket.ends.guest.is_ipv6()));
    assert_eq!(read_all(&mut rig, number).1, Received::Failed(Ending::Refused));
    assert!(rig.router.is_ignored());
}

#[test]
fn a_guest_that_answers_may_keep_its_window_closed_for_hours() {
    let mut rig = Rig::new();
    let (number, mut socket) = rig.connect(address(CLIENT)).unwrap();
    socket.window = 0;
    rig.entry.write(number, b"request").unwrap();
    for _ in 0..120 {
        rig.frame(&socket.send(TcpControl::None, &[]));
        wait(&mut rig, 60_000);
    }
    assert_eq!(read_all(&mut rig, number).1, Received::Pending);
}

/// Regression: the answer was a reset, which can destroy input that the guest's application has not read yet.
#[test]
fn output_that_the_guest_repeats_after_the_end_is_acknowledged() {
    let mut rig = Rig::new();
    let (number, mut socket) = rig.connect(address(CLIENT)).unwrap();
    rig.entry.shut_down(number);
    rig.settle();
    socket.input += 1;
    let output = socket.send(TcpControl::None, b"last");
    rig.frame(&output);
    rig.frame(&socket.send(TcpControl::Fin, &[]));
    rig.frame(&output);
    let frames = rig.settle();
    let answers: Vec<_> = segments(&frames).iter().map(|it| (it.control, it.ack_number)).collect();
    assert_eq!(answers, [(TcpControl::None, Some(socket.output))]);
}
