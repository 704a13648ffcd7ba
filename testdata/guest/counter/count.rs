//! The count, and the file in which it may be stored.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

const PATH: &str = "/data/count";

pub(crate) struct Count {
    value: u64,
    file: Option<File>,
}

impl Count {
    /// Continues from the stored count, if the disk has a file for it.
    pub(crate) fn open() -> Self {
        let text = std::fs::read_to_string(PATH).unwrap_or_default();
        Self { value: text.trim().parse().unwrap_or(0), file: File::options().write(true).open(PATH).ok() }
    }

    /// Returns the new count once it is synced.
    pub(crate) fn add(&mut self, step: u64) -> io::Result<u64> {
        if step == 0 {
            return Ok(self.value);
        }
        let value = self.value + step;
        if let Some(file) = &self.file {
            file.write_all_at(format!("{value:20}\n").as_bytes(), 0)?;
            file.sync_data()?;
        }
        self.value = value;
        Ok(value)
    }
}
