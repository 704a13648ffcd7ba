//! What a driver measures of a guest, and how far the node's throttle tells it to slow the guest down.

/// How far a guest is slowed down. The default does not slow it down at all.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ThrottleSetting {
    /// The large disk reads that are admitted between two looks. Further ones wait, and the guest's scheduler gives
    /// the processors to other work. Zero also holds back queued trims.
    pub read_bytes: Option<u64>,
    /// The input that each client may send ahead of the commits.
    pub input_bytes: Option<u64>,
    /// The memory that each virtual processor may change until a throttle setting is applied again.
    pub pages: Option<PageQuota>,
    /// The guest has just outrun its link. It is suspended during scans, and its clock is corrected less often.
    pub is_tight: bool,
    /// The guest does not run. Its clocks continue, unlike in the pause of a snapshot.
    pub is_suspended: bool,
}

/// A limit on first writes to pages. Beyond it, a virtual processor writes 16 MB/s for up to a second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageQuota {
    /// The size of the further pages.
    pub bytes: u64,
    /// The most that unused quotas add up to.
    pub burst_bytes: u64,
    /// Whether the start of a burst must be noticed within a tick of the host's kernel, which wakes idle processors.
    pub is_attended: bool,
}

/// What a guest has done.
#[derive(Debug, Clone, Copy, Default)]
pub struct Work {
    /// Its writes to the disk since the last snapshot.
    pub disk_bytes: u64,
    /// Its reads from the disk since then.
    pub read_bytes: u64,
    /// An estimate of the pages of memory that it has written since then.
    pub memory_bytes: u64,
    /// The part of that memory that it has written since the previous look.
    pub recent_bytes: u64,
    /// The processor time of its VM since the last snapshot, in steps of 10 ms.
    pub cpu_ms: u64,
    /// One of its reads was waiting to be admitted.
    pub wants_reads: bool,
    /// Some of its trims wait for further checkpoints.
    pub has_trims: bool,
    /// The size of the chunks that its trims have changed since the previous look.
    pub trimmed_bytes: u64,
    /// It has reset its machine since the previous look, and boots again.
    pub has_reset: bool,
}

/// How the virtual processors of a guest have spent their time since its QEMU started, in milliseconds.
#[derive(Debug, Clone, Copy, Default)]
pub struct CpuTimes {
    /// The time for which they have run, added over all of them.
    pub running_ms: u64,
    /// The time for which they have waited for a processor of the host, added in the same way.
    pub waiting_ms: u64,
    /// The time for which snapshots have paused the guest.
    pub paused_ms: u64,
    /// The time for which a throttle setting has kept them from running.
    pub throttled_ms: u64,
}

/// A kind of change to a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskChange {
    /// The guest writes data.
    Data,
    /// The guest discards or zeroes blocks that had data.
    Zeros,
}
