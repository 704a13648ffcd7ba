//! The page faults that the driver allows each virtual processor. Both crates compile this file.

/// The environment variable with the path of the file that holds the current [`Quota`].
pub(crate) const VARIABLE: &str = "SUSTAIN_RATION";

/// The size of an encoded quota.
pub(crate) const QUOTA_BYTES: usize = 16;

/// Where in that file the library stores the microseconds for which all processors have slept, in eight bytes.
pub(crate) const SLEPT_OFFSET: u64 = QUOTA_BYTES as u64;

/// From there on, the library stores a byte for each processor under KVM. It is 1 while QEMU has cached its registers.
pub(crate) const CACHED_OFFSET: u64 = SLEPT_OFFSET + 8;

/// What the driver grants each time that it has looked at the guest. The default limits nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Quota {
    /// A number that differs from that of the previous grant.
    pub(crate) number: u32,
    /// The further pages that a processor may write.
    pub(crate) pages: u32,
    /// The most pages that a processor can save up, or 0 if there is no limit.
    pub(crate) burst_pages: u32,
    /// Clients may be waiting, so even a processor that is idle now is watched closely.
    pub(crate) is_attended: bool,
}

#[allow(dead_code, reason = "the driver only writes quotas, and the library only reads them")]
impl Quota {
    pub(crate) fn to_bytes(self) -> [u8; QUOTA_BYTES] {
        let words = [self.number, self.pages, self.burst_pages, u32::from(self.is_attended)];
        std::array::from_fn(|at| words[at / 4].to_le_bytes()[at % 4])
    }

    pub(crate) fn from_bytes(bytes: [u8; QUOTA_BYTES]) -> Self {
        let word = |number: usize| u32::from_le_bytes(std::array::from_fn(|at| bytes[4 * number + at]));
        Self { number: word(0), pages: word(1), burst_pages: word(2), is_attended: word(3) != 0 }
    }
}
