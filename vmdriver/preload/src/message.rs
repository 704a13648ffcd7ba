//! The single report that the library sends to the driver. Both crates compile this file.

/// First bytes of a report; the last digit is the format's version.
const MAGIC: [u8; 8] = *b"SUSTWP01";

/// Size of an encoded report.
pub(crate) const REPORT_BYTES: usize = 32;

/// The environment variable in which the driver announces the guest's memory file, as `bytes:device:inode:socket`.
/// The socket is in the abstract namespace.
pub(crate) const VARIABLE: &str = "SUSTAIN_TRACK";

/// The step at which setup ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub(crate) enum Step {
    /// Setup succeeded: the descriptor is attached, and all further writes are tracked.
    Done = 0,
    /// Creating the userfaultfd failed.
    Open = 1,
    /// Feature negotiation failed: the kernel is too old.
    Features = 2,
    /// Registering the memory failed.
    Register = 3,
    /// Write-protecting the memory failed.
    Protect = 4,
}

/// The result of setting up write tracking.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Report {
    /// The step that failed, or [`Step::Done`].
    pub(crate) step: Step,
    /// The error number; 0 on success.
    pub(crate) errno: i32,
    /// The address of guest memory in QEMU.
    pub(crate) address: u64,
    /// The size of guest memory.
    pub(crate) bytes: u64,
}

#[allow(dead_code, reason = "the library only writes reports, the driver only reads them")]
impl Report {
    /// Encodes the report.
    #[must_use]
    pub(crate) fn to_bytes(self) -> [u8; REPORT_BYTES] {
        let mut bytes = [0; REPORT_BYTES];
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..12].copy_from_slice(&(self.step as u32).to_le_bytes());
        bytes[12..16].copy_from_slice(&self.errno.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.address.to_le_bytes());
        bytes[24..].copy_from_slice(&self.bytes.to_le_bytes());
        bytes
    }

    /// Decodes a report. Returns `None` if it is invalid.
    #[must_use]
    pub(crate) fn from_bytes(bytes: &[u8; REPORT_BYTES]) -> Option<Self> {
        let four = |at: usize| [bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]];
        let eight = |at: usize| {
            let (low, high) = (u32::from_le_bytes(four(at)), u32::from_le_bytes(four(at + 4)));
            u64::from(high) << 32 | u64::from(low)
        };
        let step = match u32::from_le_bytes(four(8)) {
            0 => Step::Done,
            1 => Step::Open,
            2 => Step::Features,
            3 => Step::Register,
            4 => Step::Protect,
            _ => return None,
        };
        let errno = i32::from_le_bytes(four(12));
        (bytes[..8] == MAGIC).then(|| Self { step, errno, address: eight(16), bytes: eight(24) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_round_trips() {
        for step in [Step::Done, Step::Open, Step::Features, Step::Register, Step::Protect] {
            let report = Report { step, errno: 38, address: 0x7fff_0123_4567_8000, bytes: 3 << 33 };
            assert_eq!(Report::from_bytes(&report.to_bytes()), Some(report));
        }
    }

    #[test]
    fn an_invalid_report_is_rejected() {
        let good = Report { step: Step::Done, errno: 0, address: 4_096, bytes: 4_096 }.to_bytes();
        for (at, value) in [(0, b'x'), (7, b'2'), (8, 5), (11, 1)] {
            let mut bad = good;
            bad[at] = value;
            assert_eq!(Report::from_bytes(&bad), None, "byte {at}");
        }
    }
}
