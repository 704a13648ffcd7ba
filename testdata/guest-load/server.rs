//! A service for load tests of client forwarding. It greets each connection with `ready`, then reads commands of one
//! byte: `d` starts an endless download, `s` makes it stop reading, and other bytes do nothing. All are echoed.
//!
//! It uses epoll, because starting a thousand threads takes too long under emulation.

use std::collections::HashMap;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd;

static BLOCK: [u8; 16 << 10] = [0; 16 << 10];

const RLIMIT_NOFILE: i32 = 7;
const EPOLL_CTL_ADD: i32 = 1;
/// `EPOLLIN | EPOLLOUT | EPOLLET`
const EVENTS: i32 = 1 | 4 | 1 << 31;

/// `struct epoll_event` on x86-64: events, descriptor, padding.
type Event = [i32; 3];

unsafe extern "C" {
    safe fn setrlimit(resource: i32, limits: &[u64; 2]) -> i32;
    safe fn listen(socket: i32, backlog: i32) -> i32;
    safe fn epoll_create1(flags: i32) -> i32;
    safe fn epoll_ctl(epoll: i32, operation: i32, socket: i32, event: &Event) -> i32;
    fn epoll_wait(epoll: i32, events: &mut Event, count: i32, timeout_ms: i32) -> i32;
}

fn check(result: i32) -> io::Result<i32> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

fn main() -> io::Result<()> {
    // The guest's own limits must not be what the clients exhaust.
    for name in ["tcp_rmem", "tcp_wmem"] {
        std::fs::write(format!("/proc/sys/net/ipv4/{name}"), "4096 16384 32768")?;
    }
    std::fs::write("/proc/sys/net/ipv4/tcp_mem", "16384 16384 16384")?;
    check(setrlimit(RLIMIT_NOFILE, &[4_096; 2]))?;
    let listener = TcpListener::bind(("0.0.0.0", 8080))?;
    check(listen(listener.as_raw_fd(), 4_096))?;
    listener.set_nonblocking(true)?;
    let epoll = check(epoll_create1(0))?;
    let watch = |socket| check(epoll_ctl(epoll, EPOLL_CTL_ADD, socket, &[EVENTS, socket, 0]));
    watch(listener.as_raw_fd())?;
    let mut clients = HashMap::new();
    loop {
        let mut event = Event::default();
        // SAFETY: there is room for the one event that is requested.
        check(unsafe { epoll_wait(epoll, &mut event, 1, -1) })?;
        if let Some((stream, command)) = clients.get_mut(&event[1]) {
            if serve(stream, command).is_err_and(|error| error.kind() != ErrorKind::WouldBlock) {
                clients.remove(&event[1]);
            }
            continue;
        }
        while let Ok((mut stream, _)) = listener.accept() {
            if stream.write_all(b"ready").is_ok() {
                stream.set_nonblocking(true)?;
                watch(stream.as_raw_fd())?;
                clients.insert(stream.as_raw_fd(), (stream, [0]));
            }
        }
    }
}

/// Serves a client until its socket would block.
fn serve(stream: &mut TcpStream, command: &mut [u8; 1]) -> io::Result<()> {
    loop {
        match &*command {
            b"d" => stream.write_all(&BLOCK)?,
            b"s" => return Ok(()),
            _ => {
                stream.read_exact(command)?;
                stream.write_all(command)?;
            }
        }
    }
}
