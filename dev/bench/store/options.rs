//! Command-line options.

use std::path::PathBuf;

use crate::Outcome;

const USAGE: &str = "usage: bench-store (--data DIR | --dense IMAGE) --snapctl FILE --scratch DIR [--rustic FILE] \
                     [--rounds N] [--quick] [--only-dirty | --only-encodings | --only-speeds]";

/// The parsed options.
pub(crate) struct Options {
    /// The directory of the states.
    pub(crate) data: PathBuf,
    /// The disk image from which dense states are first made in that directory.
    pub(crate) dense: Option<PathBuf>,
    /// The program under test.
    pub(crate) snapctl: PathBuf,
    /// A directory on the file system to be measured. It is emptied at the start and removed at the end.
    pub(crate) scratch: PathBuf,
    /// The path of rustic, if it is not in `PATH`.
    pub(crate) rustic: PathBuf,
    /// The number of rounds.
    pub(crate) rounds: usize,
    /// Run one round, and skip programs that take minutes.
    pub(crate) quick: bool,
    /// Measure only the push of a few listed changes in a large image.
    pub(crate) only_dirty: bool,
    /// Measure only the sizes under each encoding and each program.
    pub(crate) only_encodings: bool,
    /// Measure only pushes and restores, against restic and borg.
    pub(crate) only_speeds: bool,
}

impl Options {
    pub(crate) fn parse(mut arguments: impl Iterator<Item = String>) -> Outcome<Self> {
        let mut options = Self {
            data: PathBuf::new(),
            dense: None,
            snapctl: PathBuf::new(),
            scratch: PathBuf::new(),
            rustic: "rustic".into(),
            rounds: 3,
            quick: false,
            only_dirty: false,
            only_encodings: false,
            only_speeds: false,
        };
        while let Some(name) = arguments.next() {
            if name == "--quick" {
                (options.quick, options.rounds) = (true, 1);
                continue;
            }
            if name == "--only-dirty" {
                options.only_dirty = true;
                continue;
            }
            if name == "--only-speeds" {
                options.only_speeds = true;
                continue;
            }
            if name == "--only-encodings" {
                (options.only_encodings, options.rounds) = (true, 1);
                continue;
            }
            let value = arguments.next().ok_or(USAGE)?;
            match name.as_str() {
                "--data" => options.data = std::path::absolute(value)?,
                "--dense" => options.dense = Some(std::path::absolute(value)?),
                "--snapctl" => options.snapctl = std::path::absolute(value)?,
                "--scratch" => options.scratch = std::path::absolute(value)?,
                "--rustic" => options.rustic = value.into(),
                "--rounds" => options.rounds = value.parse()?,
                _ => return Err(USAGE.into()),
            }
        }
        if options.dense.is_some() {
            options.data = options.scratch.join("states");
        }
        let given = [&options.data, &options.snapctl, &options.scratch];
        let given = given.iter().all(|path| !path.as_os_str().is_empty());
        if given && options.rounds > 0 { Ok(options) } else { Err(USAGE.into()) }
    }
}
