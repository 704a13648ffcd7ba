//! Command-line options.

use std::io;
use std::path::PathBuf;

use sustain_testkit::cluster::{Cluster, Layout, Plan};

use crate::Outcome;

const USAGE: &str = "usage: bench-scale --snapctl FILE --scratch DIR --guest DIR --guest-db DIR [--quick] \
                     [SECTION...]; sections: sizes idle slow-link load throughput protection failover services";

/// A part of the benchmark that can run alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Section {
    Sizes,
    Idle,
    SlowLink,
    Load,
    Throughput,
    Protection,
    Failover,
    Services,
}

impl Section {
    /// In the order in which they run.
    pub(crate) const ALL: [Self; 8] = [
        Self::Sizes,
        Self::Idle,
        Self::SlowLink,
        Self::Load,
        Self::Throughput,
        Self::Protection,
        Self::Failover,
        Self::Services,
    ];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Sizes => "sizes",
            Self::Idle => "idle",
            Self::SlowLink => "slow-link",
            Self::Load => "load",
            Self::Throughput => "throughput",
            Self::Protection => "protection",
            Self::Failover => "failover",
            Self::Services => "services",
        }
    }
}

/// The parsed options.
#[derive(Default)]
pub(crate) struct Options {
    /// The program under test.
    pub(crate) snapctl: PathBuf,
    /// A directory on the file system to be measured.
    pub(crate) scratch: PathBuf,
    /// The directories of the test guest and the database guest.
    pub(crate) guest: PathBuf,
    pub(crate) guest_db: PathBuf,
    /// Use small sizes and short windows, which only shows that the benchmark works.
    pub(crate) quick: bool,
    pub(crate) sections: Vec<Section>,
}

impl Options {
    pub(crate) fn parse(mut arguments: impl Iterator<Item = String>) -> Outcome<Self> {
        let mut options = Self::default();
        while let Some(name) = arguments.next() {
            let mut path = || Outcome::Ok(std::path::absolute(arguments.next().ok_or(USAGE)?)?);
            match name.as_str() {
                "--snapctl" => options.snapctl = path()?,
                "--scratch" => options.scratch = path()?,
                "--guest" => options.guest = path()?,
                "--guest-db" => options.guest_db = path()?,
                "--quick" => options.quick = true,
                _ => {
                    options.sections.push(Section::ALL.into_iter().find(|it| it.name() == name).ok_or(USAGE)?)
                }
            }
        }
        if options.sections.is_empty() {
            options.sections = Section::ALL.into();
        }
        let paths = [&options.snapctl, &options.scratch, &options.guest, &options.guest_db];
        if paths.iter().any(|path| path.as_os_str().is_empty()) { Err(USAGE.into()) } else { Ok(options) }
    }

    /// The value for a full run or for a quick one.
    pub(crate) fn pick<T>(&self, full: T, quick: T) -> T {
        if self.quick { quick } else { full }
    }

    /// Configures nodes with default settings, without starting them.
    pub(crate) fn cluster(&self, nodes: u8, layout: Layout) -> io::Result<Cluster> {
        let (snapctl, parent) = (&self.snapctl, &self.scratch);
        Cluster::create(&Plan { snapctl, parent, nodes, layout, init_arguments: &[], log_filter: "info" })
    }
}
