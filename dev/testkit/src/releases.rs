//! The table of releases in `testdata/compat/releases.txt`, and their records beside it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::output;

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../testdata/compat");

/// The first release, whose records are beside the table.
const WITHOUT_DIRECTORY: &str = "cffee6f2";

/// A release, with the newest version of each format that it writes. 0 means that it lacks the format.
#[derive(Debug, Clone)]
pub struct Release {
    /// The full ID of its commit.
    pub commit: String,
    /// The wire version.
    pub wire: u32,
    /// The format of the store.
    pub store: u32,
    /// The format of checkpoint logs. Witnesses need format 2.
    pub log: u32,
    /// The format of service definitions and recovery files.
    pub definitions: u32,
    /// The layout of the archive.
    pub archive: u32,
    /// The interface of the appliance's programs.
    pub appliance: u32,
    /// The format of the snapshots and checkpoints of disk mode.
    pub cuts: u32,
    /// The layout of the histories of several clusters in one archive.
    pub histories: u32,
}

impl Release {
    /// Returns the releases that meet a condition, oldest first. There must be one.
    pub fn matching(condition: impl Fn(&Self) -> bool) -> Vec<Self> {
        let table = fs::read_to_string(Path::new(DIRECTORY).join("releases.txt")).unwrap();
        let mut rows = table.lines().filter(|line| !line.starts_with('#'));
        let heading = rows.next().unwrap();
        let releases: Vec<Self> = rows.map(|row| Self::parse(heading, row)).filter(condition).collect();
        assert!(!releases.is_empty(), "the table has no such release");
        releases
    }

    /// The last release, whose interfaces must keep working.
    #[must_use]
    pub fn newest() -> Self {
        Self::matching(|_| true).pop().unwrap()
    }

    /// Returns the release that `make test-upgrade` or `make record-compat` has selected.
    pub fn selected() -> Self {
        let commit = std::env::var("SUSTAIN_OLD_RELEASE");
        let commit = commit.unwrap_or_else(|_| panic!("SUSTAIN_OLD_RELEASE must name the release"));
        Self::matching(|release| release.commit.starts_with(&commit)).remove(0)
    }

    fn parse(heading: &str, row: &str) -> Self {
        let cell = |name: &str| {
            let column = heading.split_whitespace().position(|title| title == name).unwrap();
            row.split_whitespace().nth(column).unwrap()
        };
        let version = |name: &str| cell(name).parse().unwrap();
        Self {
            commit: cell("commit").to_owned(),
            wire: version("wire"),
            store: version("store"),
            log: version("log"),
            definitions: version("definitions"),
            archive: version("archive"),
            appliance: version("appliance"),
            cuts: version("cuts"),
            histories: version("histories"),
        }
    }

    /// Returns the path of one of the release's records.
    pub fn record(&self, name: &str) -> PathBuf {
        match &self.commit[..8] {
            WITHOUT_DIRECTORY => Path::new(DIRECTORY).join(name),
            own => Path::new(DIRECTORY).join(own).join(name),
        }
    }

    /// Returns the path of a record that is about to be written. An existing record is never replaced.
    pub fn new_record(&self, name: &str) -> PathBuf {
        let path = self.record(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        assert!(!path.exists(), "{} exists, and the records of a release do not change", path.display());
        path
    }

    /// Records files of a directory. A tar file keeps empty directories and the modes of keys, which git does not.
    pub fn pack(&self, name: &str, directory: &Path, files: &[&str]) {
        let mut tar = Command::new("tar");
        tar.args(["--owner=0", "--group=0", "--exclude=reserve", "-czf"]).arg(self.new_record(name));
        output(tar.args(files).current_dir(directory)).unwrap();
    }
}

/// Extracts a compressed tar file into a directory.
pub fn unpack(file: &Path, directory: &Path) {
    output(Command::new("tar").args(["--no-same-owner", "-xzf"]).arg(file).current_dir(directory)).unwrap();
}
