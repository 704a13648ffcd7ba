//! Writes the data of a region as an image in one of the formats.

use std::fs::File;
use std::io;

use clap::ValueEnum;
use serde::Serialize;
use sustain_base::BulkWriter;

use super::qcow2::Qcow2;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Format {
    Qcow2,
    Raw,
}

pub(super) enum Image {
    Qcow2(Qcow2),
    Raw(BulkWriter<File>),
}

impl Image {
    /// Begins the image of a region of this size in an empty file.
    pub(super) fn new(format: Format, file: &File, bytes: u64) -> io::Result<Self> {
        match format {
            Format::Qcow2 => Ok(Self::Qcow2(Qcow2::new(file.try_clone()?, bytes)?)),
            Format::Raw => {
                file.set_len(bytes)?;
                Ok(Self::Raw(BulkWriter::new(file.try_clone()?)))
            }
        }
    }

    /// Adds the chunk at an offset, which must follow all earlier ones.
    pub(super) fn write(&mut self, offset: u64, chunk: &[u8]) -> io::Result<()> {
        match self {
            Self::Qcow2(image) => image.write(offset, chunk),
            Self::Raw(writer) => writer.write_at(offset, chunk),
        }
    }

    /// Completes the file, without syncing it. Dropping the image would hide an error that only a close reports.
    pub(super) fn finish(&mut self) -> io::Result<()> {
        match self {
            Self::Qcow2(image) => image.finish(),
            Self::Raw(writer) => writer.flush(),
        }
    }
}
