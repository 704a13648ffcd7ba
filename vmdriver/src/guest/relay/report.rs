//! Answers connections with the report that the appliance writes to its channel (`docs/design/appliance.md`).
//!
//! A connection waits for the next report, so a guest that has died answers none.

use std::io::{self, Write};
use std::net::TcpListener;

use crate::guest::channel::{ChannelInput, ChannelLink};
use crate::guest::handle::Guest;

const REPORT_BYTES_MAX: usize = 16 << 10;

/// The connections that one report answers.
const CONNECTIONS_MAX: usize = 256;

/// Takes the guest's channel, and serves the listener until the result is dropped.
pub(super) fn serve(listener: TcpListener, guest: &mut Guest) -> io::Result<ChannelLink> {
    let channel = guest.take_channel().ok_or_else(|| io::Error::other("the guest's channel is in use"))?;
    listener.set_nonblocking(true)?;
    let mut assembly = Assembly::default();
    ChannelLink::start_with(channel, Some(guest.port_reader()), move |input| {
        let Some(report) = assembly.push(&input) else { return };
        for mut stream in listener.incoming().map_while(Result::ok).take(CONNECTIONS_MAX) {
            // A report fits the socket's buffer, and the reader notices any failure by itself.
            let _ = stream.set_nonblocking(true).and_then(|()| stream.write_all(&report));
        }
    })
}

/// The part of a report that has arrived. A restored guest may be in the middle of one, which is then ignored.
#[derive(Default)]
struct Assembly(Option<Vec<u8>>);

impl Assembly {
    /// Returns the report that this input completes.
    fn push(&mut self, input: &ChannelInput) -> Option<Vec<u8>> {
        let report = self.0.take();
        let ChannelInput::Line(line) = input else { return None };
        match line.as_slice() {
            b"begin" => self.0 = Some(Vec::new()),
            b"end" => return report,
            [b'<', part @ .., b'>'] => {
                let mut report = report.filter(|report| report.len() + part.len() <= REPORT_BYTES_MAX)?;
                report.extend(part.iter().map(|byte| if *byte == b'\t' { b'\n' } else { *byte }));
                self.0 = Some(report);
            }
            _ => {}
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reports(text: &str) -> Vec<Vec<u8>> {
        let mut assembly = Assembly::default();
        text.lines().filter_map(|line| assembly.push(&ChannelInput::Line(line.into()))).collect()
    }

    #[test]
    fn only_whole_reports_of_bounded_size_count() {
        let whole = "begin\n<working\tnu>\n<ll\t>\nend\n";
        for at in 1..whole.len() - 1 {
            for part in [&whole[at..], &whole[..at]] {
                assert_eq!(reports(&format!("{part}\n{whole}")), [b"working\nnull\n"], "{part}");
            }
        }
        assert!(reports(&format!("begin\n{}end", "<x>\n".repeat(REPORT_BYTES_MAX + 1))).is_empty());
    }
}
