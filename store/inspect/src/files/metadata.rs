//! Gives a copy the times, owners, permissions and extended attributes of its original, and names what differs.

use std::ffi::OsStr;
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStrExt;

use rustix::fs::{self, Mode, XattrFlags};
use sustain_proto::human::quoted;

use super::acl::Acl;
use super::host::{group, times, user};
use crate::ext4::{ACCESS_ACL, Attribute, DEFAULT_ACL, Inode, InodeKind};

/// The setuid and setgid bits.
const SET_ID: u16 = 0o6000;

/// The attribute that gives a program capabilities.
const CAPABILITIES: &[u8] = b"security.capability";

const NEEDS_OWNERS: &str = "it needs --keep-owners";

/// The metadata of a guest's file.
pub(super) struct Metadata<'a> {
    pub(super) inode: &'a Inode,
    /// The extended attributes; none if they are damaged, so that the file may have any ACL.
    pub(super) attributes: Option<&'a [Attribute]>,
    /// Whether the guest's numeric IDs are meant to keep their meaning.
    pub(super) keeps_owners: bool,
}

impl Metadata<'_> {
    /// Applies the metadata to an open file or directory, and describes each difference in `differences`.
    pub(super) fn apply(&self, file: BorrowedFd<'_>, differences: &mut Vec<String>) -> io::Result<()> {
        fs::futimens(file, &times(self.inode))?;
        if self.keeps_owners {
            // The copy then stays private, because its mode was meant for other owners.
            fs::fchown(file, user(self.inode), group(self.inode)).map_err(|errno| {
                let Inode { uid, gid, .. } = self.inode;
                io::Error::other(format!("the owner {uid}:{gid} is refused: {}", io::Error::from(errno)))
            })?;
        }
        // The copy may have inherited ACLs from its directory on the host.
        for name in [ACCESS_ACL, DEFAULT_ACL] {
            let _ = fs::fremovexattr(file, name);
        }
        let mut mode = self.inode.mode;
        // On a directory, these bits only choose the group of new files.
        if mode & SET_ID != 0 && !(self.keeps_owners && self.inode.kind == InodeKind::Directory) {
            mode &= !SET_ID;
            differences.push("its setuid and setgid bits are left out".to_owned());
        }
        if self.attributes.is_none() {
            mode &= !0o77;
        }
        // The ACL comes last, because it may take away the permission to set the others.
        let attributes = self.attributes.unwrap_or_default();
        for attribute in attributes.iter().filter(|it| it.name != ACCESS_ACL) {
            if let Err(why) = self.set(file, attribute) {
                differences.push(left_out(attribute, &why));
            }
        }
        if let Some(acl) = attributes.iter().find(|it| it.name == ACCESS_ACL)
            && let Err(why) = self.set(file, acl)
        {
            mode = Acl::parse(&acl.value).map_or(mode & !0o77, |acl| acl.narrow(mode));
            differences.push(format!("{}; the copy has mode {mode:04o}", left_out(acl, &why)));
        }
        fs::fchmod(file, Mode::from_raw_mode(mode.into()))?;
        // Some file systems, such as exFAT, accept any mode and store none.
        let stored = fs::fstat(file)?.st_mode & 0o777;
        if stored != u32::from(mode & 0o777) {
            differences.push(format!("the destination gives it mode {stored:04o} instead of {mode:04o}"));
        }
        Ok(())
    }

    /// Sets an attribute, or returns why the copy lacks it.
    fn set(&self, file: BorrowedFd<'_>, Attribute { name, value }: &Attribute) -> Result<(), String> {
        if name == CAPABILITIES {
            return Err("it would give the guest's program privileges on this machine".to_owned());
        }
        if !name.starts_with(b"user.") && !self.keeps_owners {
            return Err(NEEDS_OWNERS.to_owned());
        }
        let value = if name == ACCESS_ACL || name == DEFAULT_ACL {
            &Acl::parse(value).ok_or("it is damaged")?.for_host()
        } else {
            value
        };
        let outcome = fs::fsetxattr(file, &name[..], value, XattrFlags::empty());
        outcome.map_err(|errno| io::Error::from(errno).to_string())
    }
}

/// Says that a copy lacks an attribute.
pub(super) fn left_out(attribute: &Attribute, why: &str) -> String {
    match &attribute.name[..] {
        ACCESS_ACL => format!("its ACL is left out ({why})"),
        DEFAULT_ACL => format!("its default ACL is left out ({why})"),
        name => format!("its attribute {} is left out ({why})", quoted(OsStr::from_bytes(name))),
    }
}
