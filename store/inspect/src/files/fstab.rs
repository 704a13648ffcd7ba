//! Parses the mounts that a guest's `/etc/fstab` declares.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use sustain_base::unescape_mount_field;

use crate::limits;

/// The types of the kernel's own file systems, in which nobody keeps files.
const VIRTUAL_TYPES: [&str; 12] = [
    "binfmt_misc",
    "bpf",
    "cgroup",
    "cgroup2",
    "debugfs",
    "devpts",
    "devtmpfs",
    "efivarfs",
    "hugetlbfs",
    "proc",
    "securityfs",
    "sysfs",
];

/// What is mounted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Source {
    /// The file system with this UUID, in lower case and without hyphens.
    Uuid(String),
    Label(String),
    /// The partition with this ID, in lower case and without hyphens.
    PartitionId(String),
    PartitionName(String),
    /// The partition with this number on the guest's first disk.
    Partition(u32),
    /// A block device that is named in another way.
    Device,
    /// Another directory of the guest.
    Bind(PathBuf),
    /// Memory, or another machine.
    Elsewhere,
}

/// A line of the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Line {
    pub(super) source: Source,
    /// The source as the file spells it.
    pub(super) text: String,
    pub(super) point: PathBuf,
    /// The type of the file system.
    pub(super) kind: String,
}

/// Returns the mounts that the guest makes below its root when it boots, parents first.
pub(super) fn parse(table: &[u8]) -> Vec<Line> {
    let mut lines: Vec<Line> =
        table.split(|byte| *byte == b'\n').filter_map(line).take(limits::MOUNTS_MAX).collect();
    // The source of a bind mount may be on any of the others.
    lines.sort_by_key(|line| (matches!(line.source, Source::Bind(_)), line.point.iter().count()));
    lines
}

fn line(bytes: &[u8]) -> Option<Line> {
    let mut fields = bytes
        .split(u8::is_ascii_whitespace)
        .filter(|field| !field.is_empty())
        .map(|field| unescape_mount_field(field).into_vec());
    let source = fields.next().filter(|source| !source.starts_with(b"#"))?;
    let point = PathBuf::from(OsString::from_vec(fields.next()?));
    let kind = String::from_utf8(fields.next().unwrap_or_default()).unwrap_or_default();
    let options = String::from_utf8(fields.next().unwrap_or_default()).unwrap_or_default();
    let has_option = |name: &str| options.split(',').any(|option| option == name);
    let is_manual = has_option("noauto") && !has_option("x-systemd.automount");
    if !point.is_absolute() || point.parent().is_none() || is_manual || VIRTUAL_TYPES.contains(&kind.as_str())
    {
        return None;
    }
    let text = String::from_utf8_lossy(&source).into_owned();
    let source = if has_option("bind") || has_option("rbind") {
        Source::Bind(OsString::from_vec(source).into())
    } else if kind == "zfs" {
        Source::Device
    } else {
        device(&text.replace('"', ""))
    };
    Some(Line { source, text, point, kind })
}

fn device(text: &str) -> Source {
    let tagged = |tag: &str, directory: &str| text.strip_prefix(tag).or_else(|| text.strip_prefix(directory));
    if let Some(uuid) = tagged("UUID=", "/dev/disk/by-uuid/") {
        return Source::Uuid(uuid.to_ascii_lowercase().replace('-', ""));
    }
    if let Some(label) = tagged("LABEL=", "/dev/disk/by-label/") {
        return Source::Label(label.to_owned());
    }
    if let Some(id) = tagged("PARTUUID=", "/dev/disk/by-partuuid/") {
        return Source::PartitionId(id.to_ascii_lowercase().replace('-', ""));
    }
    if let Some(name) = tagged("PARTLABEL=", "/dev/disk/by-partlabel/") {
        return Source::PartitionName(name.to_owned());
    }
    let number =
        ["/dev/vda", "/dev/sda", "/dev/xvda"].iter().find_map(|disk| text.strip_prefix(disk)?.parse().ok());
    match number {
        Some(number) => Source::Partition(number),
        None if text.starts_with("/dev/") => Source::Device,
        None => Source::Elsewhere,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_table_is_read_as_installers_and_people_write_it() {
        let table = b"# /dev/vda9 /old ext4\r\n/home/www /srv none bind\nUUID=\"AB-cd\" /var/my\\040mail ext4\n\
            /dev/vda1 / ext4 defaults 0 1\nproc /proc proc\n/swap none swap sw\n/dev/sr0 /media iso9660 user,noauto\n\
            \tLABEL=home /home\n/dev/sda3 /opt auto\n/dev/mapper/a-b /lv xfs\nnas:/x /nas nfs";
        let found: Vec<_> = parse(table).into_iter().map(|line| (line.point, line.source)).collect();
        let expected = [
            ("/home", Source::Label("home".to_owned())),
            ("/opt", Source::Partition(3)),
            ("/lv", Source::Device),
            ("/nas", Source::Elsewhere),
            ("/var/my mail", Source::Uuid("abcd".to_owned())),
            ("/srv", Source::Bind("/home/www".into())),
        ];
        assert_eq!(found, expected.map(|(point, source)| (PathBuf::from(point), source)));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn every_mount_point_is_absolute(table in "([/a0-7\\\\#é]{0,6}[ \n]){0,20}") {
            prop_assert!(parse(table.as_bytes()).iter().all(|line| line.point.is_absolute()));
        }
    }
}
