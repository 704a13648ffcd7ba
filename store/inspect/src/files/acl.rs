//! Logic: POSIX ACLs, as ext4 stores them and as Linux's system calls take them.

const USER: u16 = 0x02;
const OWNING_GROUP: u16 = 0x04;
const GROUP: u16 = 0x08;
const MASK: u16 = 0x10;

/// A class of users or one of them, and its permissions.
struct Entry {
    tag: u16,
    permissions: u16,
    /// The ID of a named user or group, and otherwise -1.
    id: u32,
}

pub(super) struct Acl(Vec<Entry>);

impl Acl {
    /// Parses ext4's version 1, in which only the entries of named users and groups have an ID.
    pub(super) fn parse(stored: &[u8]) -> Option<Self> {
        let mut rest = stored.strip_prefix(&1_u32.to_le_bytes())?;
        let mut entries = Vec::new();
        while !rest.is_empty() {
            let (fields, after) = rest.split_first_chunk::<4>()?;
            let tag = u16::from_le_bytes([fields[0], fields[1]]);
            let mut entry = Entry { tag, permissions: u16::from(fields[2] & 7), id: u32::MAX };
            rest = after;
            if matches!(tag, USER | GROUP) {
                let (id, after) = rest.split_first_chunk()?;
                entry.id = u32::from_le_bytes(*id);
                rest = after;
            }
            entries.push(entry);
        }
        Some(Self(entries))
    }

    /// Encodes version 2, in which every entry has an ID.
    pub(super) fn for_host(&self) -> Vec<u8> {
        let mut encoded = 2_u32.to_le_bytes().to_vec();
        for entry in &self.0 {
            encoded.extend(entry.tag.to_le_bytes());
            encoded.extend(entry.permissions.to_le_bytes());
            encoded.extend(entry.id.to_le_bytes());
        }
        encoded
    }

    /// Returns a mode that, without this ACL, gives nobody more than `mode` does with it. The group's bits of `mode`
    /// are the ACL's mask, and a named entry can also deny what the group or the others may do.
    pub(super) fn narrow(&self, mode: u16) -> u16 {
        let common = |tag| self.0.iter().filter(|it| it.tag == tag).fold(7, |all, it| all & it.permissions);
        let has_named = self.0.iter().any(|entry| matches!(entry.tag, USER | GROUP));
        let group = common(OWNING_GROUP) & common(MASK) & common(USER);
        let others = if has_named { common(USER) & common(GROUP) & common(MASK) } else { 7 };
        mode & (!0o77 | group << 3 | others)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn acl(entries: &[(u16, u16)]) -> Acl {
        Acl(entries.iter().map(|&(tag, permissions)| Entry { tag, permissions, id: 33 }).collect())
    }

    #[test]
    fn neither_the_mask_nor_a_denied_user_widens_the_mode() {
        assert_eq!(acl(&[(USER, 6), (OWNING_GROUP, 0), (MASK, 6)]).narrow(0o660), 0o600);
        assert_eq!(acl(&[(USER, 0), (OWNING_GROUP, 4), (MASK, 4)]).narrow(0o1644), 0o1600);
        assert_eq!(acl(&[(OWNING_GROUP, 5), (GROUP, 0), (MASK, 5)]).narrow(0o755), 0o750);
        assert_eq!(acl(&[(USER, 7), (OWNING_GROUP, 5), (MASK, 7)]).narrow(0o775), 0o755);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn no_stored_acl_adds_a_permission(rest in prop::collection::vec(0..20_u8, 0..40), mode in 0..0o7777_u16) {
            if let Some(acl) = Acl::parse(&[&[1, 0, 0, 0], &rest[..]].concat()) {
                prop_assert_eq!(acl.narrow(mode) & !mode, 0);
                prop_assert!(acl.for_host().len() <= 4 + 2 * rest.len());
            }
        }
    }
}
