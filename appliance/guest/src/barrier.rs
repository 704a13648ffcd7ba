//! Releases the guest's outgoing packets once the files that were written before them are synced.
//!
//! The packet filter queues them in the kernel, and tells this process only their numbers. The messages are those of
//! `linux/netfilter/nfnetlink_queue.h`.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::sys;

/// The file that exists while packets are queued.
const ENABLED_FILE: &str = "/run/barrier";

/// The kernel's line for each queue that has a reader.
const QUEUES_FILE: &str = "/proc/net/netfilter/nfnetlink_queue";

/// The kernel drops the packets beyond this number. The socket has room for the messages about all of them.
const PACKETS_MAX: u32 = 4_096;
const SOCKET_BYTES: i32 = 8 << 20;

/// A packet that has waited this long is reported.
const STALL: Duration = Duration::from_secs(5);

const PACKET: u16 = 0x300;
const CONFIGURE: u16 = 0x302;
const VERDICT_FOR_ALL: u16 = 0x303;
const ERROR: u16 = 2;

/// The headers of netlink and of the packet filter.
const HEADER_BYTES: usize = 20;

/// Encodes a request for queue 0.
fn request(kind: u16, attributes: &[(u16, &[u8])]) -> Vec<u8> {
    let mut body = Vec::new();
    for (name, value) in attributes {
        body.extend((4 + value.len() as u16).to_le_bytes());
        body.extend(name.to_le_bytes());
        body.extend(*value);
        body.resize(body.len().next_multiple_of(4), 0);
    }
    let length = (HEADER_BYTES + body.len()) as u32;
    [&length.to_le_bytes()[..], &kind.to_le_bytes(), &1_u16.to_le_bytes(), &[0; 12], &body].concat()
}

/// Binds the queue. The kernel copies no contents, and leaves large segments whole.
fn binding() -> Vec<u8> {
    let whole_segments = 4_u32.to_be_bytes();
    let length = PACKETS_MAX.to_be_bytes();
    let attributes: [(u16, &[u8]); 5] =
        [(1, &[1, 0, 0, 0]), (2, &[0, 0, 0, 0, 1]), (3, &length), (4, &whole_segments), (5, &whole_segments)];
    request(CONFIGURE, &attributes)
}

/// Lets all packets up to this one leave.
fn release(packet: [u8; 4]) -> Vec<u8> {
    request(VERDICT_FOR_ALL, &[(2, &[1_u32.to_be_bytes(), packet].concat())])
}

/// Returns the number of the packet that a message announces, which is in its first attribute.
fn packet_of(message: &[u8]) -> io::Result<Option<[u8; 4]>> {
    let word = |at: usize| message.get(at..).and_then(<[u8]>::first_chunk::<4>).copied();
    let kind = word(4).map(|[low, high, ..]| u16::from_le_bytes([low, high]));
    match kind {
        Some(PACKET) => Ok(word(HEADER_BYTES + 4)),
        Some(ERROR) => {
            let error = io::Error::from_raw_os_error(word(16).map_or(0, i32::from_le_bytes).wrapping_neg());
            // The kernel drops the queued packets when the filter changes, and then finds none for a verdict.
            if error.kind() == io::ErrorKind::NotFound { Ok(None) } else { Err(error) }
        }
        _ => Ok(None),
    }
}

/// Runs for ever. `flag` is a file that the kernel sets to 0 at each change of `/data`.
pub(crate) fn serve(flag: &Path) -> io::Result<()> {
    let data = File::open("/data")?;
    let flag = File::options().read(true).write(true).open(flag)?;
    // An earlier process may have ended before its sync.
    flag.write_all_at(b"0", 0)?;
    let mut socket = sys::netfilter_socket(SOCKET_BYTES)?;
    socket.write_all(&binding())?;
    loop {
        release_next(&socket, &flag, &mut || save(&data))?;
    }
}

/// Syncs `/data`, and reboots if the sync may have lost a write.
fn save(data: &File) -> io::Result<()> {
    sys::sync_file_system(data).inspect_err(give_up_memory)?;
    check_journal(sys::attribute_bytes(data, c"user.absent"), give_up_memory)
}

/// Judges the lookup of an attribute. Once ext4 has aborted its journal, a sync succeeds without any effect, and each
/// lookup fails with `EIO`. Another failure shows nothing, so it only ends this process and drops the queued packets.
fn check_journal(lookup: io::Result<usize>, on_abort: impl FnOnce(&io::Error)) -> io::Result<()> {
    let Err(error) = lookup else { return Ok(()) };
    match error.raw_os_error() {
        Some(sys::ENODATA) => return Ok(()),
        Some(sys::EIO) => on_abort(&error),
        _ => {}
    }
    Err(error)
}

/// Reboots the guest without a further sync. Linux reports a failed write-back once and does not repeat it, so a later
/// sync would succeed, and the programs would acknowledge what only the guest's memory has.
fn give_up_memory(error: &io::Error) {
    // This goes to the console.
    let _ = writeln!(io::stderr(), "cannot sync /data, so the guest reboots: {error}");
    sys::reboot_now();
}

/// Waits for a packet and releases it, after a sync if the flag calls for one.
fn release_next(mut socket: &File, flag: &File, sync: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
    let mut message = [0; 1_024];
    let count = socket.read(&mut message)?;
    let Some(mut last) = packet_of(&message[..count])? else { return Ok(()) };
    let mut state = [0];
    flag.read_exact_at(&mut state, 0)?;
    if state != *b"1" {
        // The packets that are queued by now share the sync.
        while let Ok(count) = sys::receive_now(socket, &mut message) {
            last = packet_of(&message[..count])?.unwrap_or(last);
        }
        flag.write_all_at(b"1", 0)?;
        sync()?;
    }
    socket.write_all(&release(last))
}

/// Tells from the kernel's figures whether the barrier keeps packets back.
#[derive(Default)]
pub(crate) struct Watch {
    /// The number of the last released packet while others wait, or none without a reader, and since when that is so.
    waiting: Option<(Option<u64>, Instant)>,
}

impl Watch {
    /// Whether packets have waited for long.
    pub(crate) fn is_stalled(&mut self) -> bool {
        if !Path::new(ENABLED_FILE).exists() {
            self.waiting = None;
            return false;
        }
        self.observe(&std::fs::read_to_string(QUEUES_FILE).unwrap_or_default(), Instant::now())
    }

    fn observe(&mut self, queues: &str, now: Instant) -> bool {
        let figures: Vec<u64> = queues.split_whitespace().map_while(|word| word.parse().ok()).collect();
        let released = match figures[..] {
            [0, _, 0, ..] => {
                self.waiting = None;
                return false;
            }
            [0, _, queued, _, _, _, _, newest, ..] => Some(newest.wrapping_sub(queued)),
            _ => None,
        };
        self.waiting = self.waiting.filter(|(earlier, _)| *earlier == released);
        let (_, since) = *self.waiting.get_or_insert((released, now));
        now >= since + STALL
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixDatagram;

    use super::*;

    #[test]
    fn a_packet_leaves_only_after_a_successful_sync_that_began_after_its_files_had_changed() {
        let (kernel, socket) = UnixDatagram::pair().unwrap();
        kernel.set_nonblocking(true).unwrap();
        let socket = File::from(OwnedFd::from(socket));
        let flag = tempfile::tempfile().unwrap();
        let queue = |packet: u32| kernel.send(&request(PACKET, &[(1, &packet.to_be_bytes())])).unwrap();
        let released = || {
            let mut verdict = [0; 32];
            kernel.recv(&mut verdict).ok().map(|_| verdict[31])
        };
        flag.write_all_at(b"0", 0).unwrap();
        queue(1);
        queue(2);
        let mut attempts = 0;
        let mut sync = || {
            assert_eq!(released(), None);
            attempts += 1;
            if attempts == 1 {
                flag.write_all_at(b"0", 0).unwrap();
                queue(3);
            }
            if attempts == 3 { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
        };
        release_next(&socket, &flag, &mut sync).unwrap();
        assert_eq!(released(), Some(2));
        release_next(&socket, &flag, &mut sync).unwrap();
        assert_eq!(released(), Some(3));
        queue(4);
        release_next(&socket, &flag, &mut sync).unwrap();
        assert_eq!(released(), Some(4));
        // The next sync would succeed without having saved the file.
        flag.write_all_at(b"0", 0).unwrap();
        queue(5);
        release_next(&socket, &flag, &mut sync).unwrap_err();
        assert_eq!((released(), attempts), (None, 3));
    }

    #[test]
    fn only_an_aborted_journal_reboots_and_no_failure_releases_a_packet() {
        let out_of_memory = 12;
        for (code, expected) in
            [(sys::ENODATA, (true, false)), (sys::EIO, (false, true)), (out_of_memory, (false, false))]
        {
            let mut reboots = false;
            let outcome = check_journal(Err(io::Error::from_raw_os_error(code)), |_| reboots = true);
            assert_eq!((outcome.is_ok(), reboots), expected, "error {code}");
        }
    }

    #[test]
    fn only_a_queue_that_stands_still_or_has_no_reader_is_stalled() {
        let mut watch = Watch::default();
        let mut now = Instant::now();
        for (queues, is_stalled) in [
            ("0 77 0 1 0 0 0 10 1", false),
            ("0 77 0 1 0 0 0 10 1", false),
            ("0 77 2 1 0 0 0 12 1", false),
            ("0 77 2 1 0 0 0 15 1", false),
            ("0 77 9 1 0 0 0 22 1", true),
            ("", false),
            ("", true),
            ("0 78 0 1 0 0 0 0 1", false),
        ] {
            now += STALL;
            assert_eq!(watch.observe(queues, now), is_stalled, "{queues}");
        }
    }
}
