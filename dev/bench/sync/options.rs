//! Command-line options.

use std::path::PathBuf;

use crate::Outcome;

/// The parsed options.
#[derive(Default)]
pub(crate) struct Options {
    /// The program under test.
    pub(crate) snapctl: PathBuf,
    /// A directory on the file system to be measured.
    pub(crate) scratch: PathBuf,
    /// The database guest's disk.
    pub(crate) disk: PathBuf,
    /// Use few samples and short windows, which only shows that the benchmark works.
    pub(crate) quick: bool,
    /// Empty for all.
    parts: Vec<String>,
}

impl Options {
    pub(crate) fn parse(mut arguments: impl Iterator<Item = String>, parts: &[&str]) -> Outcome<Self> {
        let usage = format!(
            "usage: bench-sync --snapctl FILE --scratch DIR --guest-db DIR [--quick] [PART,...]; parts: {}",
            parts.join(" ")
        );
        let mut options = Self::default();
        while let Some(name) = arguments.next() {
            let mut path = || Outcome::Ok(std::path::absolute(arguments.next().ok_or(usage.as_str())?)?);
            match name.as_str() {
                "--snapctl" => options.snapctl = path()?,
                "--scratch" => options.scratch = path()?,
                "--guest-db" => options.disk = path()?.join("disk.raw"),
                "--quick" => options.quick = true,
                _ => options.parts.extend(name.split(',').map(String::from)),
            }
        }
        let lacks_path =
            [&options.snapctl, &options.scratch, &options.disk].iter().any(|it| it.as_os_str().is_empty());
        let is_unknown = options.parts.iter().any(|part| !parts.contains(&part.as_str()));
        if lacks_path || is_unknown { Err(usage.into()) } else { Ok(options) }
    }

    pub(crate) fn has(&self, part: &str) -> bool {
        self.parts.is_empty() || self.parts.iter().any(|selected| selected == part)
    }

    /// The value for a full run or for a quick one.
    pub(crate) fn pick<T>(&self, full: T, quick: T) -> T {
        if self.quick { quick } else { full }
    }
}
