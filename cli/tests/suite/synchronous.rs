//! Synchronous mode as the clients of the counter guest see it.

mod accepted_loss;
mod archive;
mod availability;
mod hot;
mod limits;
mod native_speed;
mod operations;
mod references;
pub(crate) mod soak;
mod volumes;

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::counter::{Counter, SYNC, waits_for_quorum};

/// Kills the primary of three nodes under load, and then a second node, which returns.
pub(crate) fn survives_the_loss_of_nodes(counter: &mut Counter) {
    counter.wait_for_voters(3);
    let load = counter.load(&[0, 1, 2]);
    counter.kill_primary();
    counter.expect_service(&load, &counter.live());
    drop(load);

    let (count, boot) = counter.read("/count");
    let (primary, standby) = (counter.primary(), counter.standbys()[0]);
    counter.kill(standby);
    let mut waiting = TcpStream::connect(counter.entry(primary)).unwrap();
    waiting.write_all(b"GET /count HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n").unwrap();
    counter.until("held output, and the reason", || {
        let service = counter.service(primary);
        (service["log"]["held_bytes"].as_u64() > Some(0) && waits_for_quorum(&service)).then_some(())
    });
    waiting.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    let early = waiting.peek(&mut [0]).map_err(|error| error.kind());
    assert_eq!(early, Err(ErrorKind::WouldBlock), "the client must wait\n{}", counter.logs());

    counter.restart(standby);
    waiting.set_read_timeout(Some(counter.timeout)).unwrap();
    let mut response = String::new();
    let result = waiting.read_to_string(&mut response);
    let expected = format!(r#"{{"count":{},"boot_id":"{boot}""#, count + 1);
    assert!(response.contains(&expected), "{result:?} {response:?} lacks {expected}\n{}", counter.logs());
}

#[test]
fn guest_loses_no_acknowledged_write_and_waits_without_a_quorum() {
    survives_the_loss_of_nodes(&mut Counter::on_three_nodes(&SYNC));
}
