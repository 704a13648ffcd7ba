//! Packs the files that move into a guest: volumes, bind mounts, the settings of a revision, and the sources of `cp`.
//!
//! | module | role |
//! |---|---|
//! | `tree` | lists the files |
//! | `users`, `survey` | find what they have, and who works in them |
//! | `stream` | the archive, which GNU tar writes while it is uploaded |

pub(crate) mod stream;
pub(crate) mod survey;
#[cfg(test)]
mod tests;
pub(crate) mod tree;
mod users;

use std::ffi::OsString;
use std::io::{BufWriter, Write};
use std::path::Path;

use sustain_node::operations::Failure;
use sustain_proto::human::quoted_path;

use self::stream::Stream;
use self::survey::{Property, Survey, Tally};
use self::tree::Tree;
use crate::host::{Host, cannot};

/// An amount of blocks, in bytes, and of inodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Size {
    pub(crate) bytes: u64,
    pub(crate) files: u64,
}

/// The options of tar for attributes. ACLs travel among them, in which form their users and groups are numbers.
const WITH_ATTRIBUTES: [&str; 4] = [
    "--format=posix",
    // The default names have the number of tar's process, so equal trees would get different archives.
    "--pax-option=delete=atime,delete=ctime,exthdr.name=%d/PaxHeaders/%f",
    "--xattrs",
    "--xattrs-include=user.*",
];

const WITH_PRIVILEGES: [&str; 4] = [
    "--xattrs-include=system.posix_acl_*",
    "--xattrs-include=trusted.*",
    "--xattrs-include=security.*",
    "--xattrs-exclude=security.selinux",
];

/// What the kernel reports as a hole depends on its cache, so the size would differ between two runs. The later
/// versions of the format have the number of tar's process in their names.
const WITH_HOLES: [&str; 3] = ["--sparse", "--hole-detection=raw", "--sparse-version=0.0"];

/// The most that the headers and the padding of one file take in an archive, unless it has large attributes.
const HEADER_BYTES: u64 = 2_048;

/// What an archive keeps, besides modes and links.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    /// Holes, attributes and exact times.
    Exact,
    /// Holes and attributes, for an application whose ledger has whole seconds. A mount with neither keeps the archive
    /// that earlier releases made of it, and is therefore not uploaded again.
    WholeSeconds,
    /// Only holes, for an appliance that would install a part of the attributes.
    WithoutAttributes,
    /// Neither holes nor attributes, for the program with this name.
    Basic(&'static str),
}

/// A tree with its archive.
#[derive(Clone)]
pub(crate) struct Parcel {
    pub(crate) tree: Tree,
    pub(crate) survey: Survey,
    pub(crate) stream: Stream,
    format: Format,
    keeps_owners: bool,
}

impl Parcel {
    /// Surveys the tree, and measures its archive. `last` is a file that follows the tree in the archive.
    pub(crate) fn pack(
        host: &Host,
        tree: Tree,
        format: Format,
        keeps_owners: bool,
        last: Option<&Path>,
    ) -> Result<Self, Failure> {
        let list = host.path(&format!("list-{:016x}", rand::random::<u64>()));
        let mut writer = BufWriter::new(std::fs::File::create(&list).map_err(cannot("create", &list))?);
        let survey = Survey::of(&tree, &host.interrupt, &mut writer)?;
        writer.flush().map_err(cannot("write", &list))?;
        let mut arguments =
            Vec::from_iter(options(format, keeps_owners, &survey).into_iter().map(OsString::from));
        arguments.extend(["--no-recursion".into(), "--directory".into(), tree.directory.clone().into()]);
        arguments.extend(["--null".into(), "--files-from".into(), list.into()]);
        if let Some((directory, name)) = last.and_then(|path| path.parent().zip(path.file_name())) {
            arguments.extend(["--directory".into(), directory.into(), name.into()]);
        }
        let stream = Stream::of_files(host, arguments)?;
        Ok(Self { tree, survey, stream, format, keeps_owners })
    }

    /// Packs the tree as it is now.
    pub(crate) fn renewed(&self, host: &Host) -> Result<Self, Failure> {
        Self::pack(host, self.tree.clone(), self.format, self.keeps_owners, None)
    }

    /// Returns the archive, which fails before its end if any file has changed since the survey.
    pub(crate) fn watched(&self) -> Stream {
        self.stream.clone().watching(self.tree.clone(), &self.survey)
    }

    /// What the copy takes in the guest.
    pub(crate) fn size(&self) -> Size {
        let Survey { bytes, files, .. } = self.survey;
        Size { bytes: bytes.max(self.stream.bytes.saturating_sub(files * HEADER_BYTES)), files }
    }

    /// Names what the files have and their copies will lack.
    pub(crate) fn omissions(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (property, Tally { first, count, .. }) in &self.survey.found {
            let Some(reason) = self.reason_to_omit(*property) else { continue };
            let more = if *count > 1 { format!(" and {} more", count - 1) } else { String::new() };
            let what = match property {
                Property::Socket => "sockets",
                Property::Holes => "holes",
                Property::UserAttributes => "extended attributes",
                Property::Acl => "ACLs",
                Property::RootAttributes => "capabilities and trusted attributes",
                Property::ForeignAttributes => "the file system's own attributes, such as the ACLs of NFS 4,",
            };
            warnings.push(format!("{}{more}: {what} are left out{reason}", quoted_path(first)));
        }
        warnings
    }

    /// Returns the end of the warning for a property that the copy will lack.
    fn reason_to_omit(&self, property: Property) -> Option<String> {
        match (property, self.format) {
            (Property::Socket | Property::ForeignAttributes, _) => Some(String::new()),
            (_, Format::Basic(program)) => Some(format!(", because {program} cannot keep them")),
            (Property::Holes, _) => None,
            (_, Format::WithoutAttributes) => Some(" until the guest has a newer appliance".to_owned()),
            (Property::Acl | Property::RootAttributes, _) if !self.keeps_owners => {
                Some(" without --keep-owners".to_owned())
            }
            _ => None,
        }
    }
}

fn options(format: Format, keeps_owners: bool, survey: &Survey) -> Vec<&'static str> {
    let has = |property| survey.found.contains_key(&property);
    let with_attributes = match format {
        Format::Exact => true,
        Format::WholeSeconds => {
            has(Property::UserAttributes) || has(Property::Acl) || has(Property::RootAttributes)
        }
        Format::WithoutAttributes | Format::Basic(_) => false,
    };
    let mut options = if with_attributes { WITH_ATTRIBUTES.to_vec() } else { vec!["--format=gnu"] };
    if with_attributes && keeps_owners {
        options.extend(WITH_PRIVILEGES);
    }
    if with_attributes && format == Format::WholeSeconds {
        options.push("--pax-option=delete=mtime");
    }
    if has(Property::Holes) && !matches!(format, Format::Basic(_)) {
        options.extend(WITH_HOLES);
    }
    if !keeps_owners {
        options.extend(["--owner=0", "--group=0"]);
    }
    options
}
