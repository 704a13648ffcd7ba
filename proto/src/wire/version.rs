//! Wire version negotiation.
//!
//! A node supports its own version and that of the last release. The ALPN protocol name of a connection carries the
//! lane and the version, and both ends choose the highest common version. If there is none, they negotiate
//! [`VERSIONS_ALPN`], on which each only reports its supported versions.

use super::Lane;

/// The newest wire version that this build supports. `docs/reference/wire.md` says when to raise it.
pub const WIRE_VERSION: u16 = 9;

/// The oldest wire version that this build supports: that of the last release.
pub const WIRE_VERSION_MIN: u16 = 8;

/// The protocol name negotiated when two nodes have no common version. It never changes.
pub const VERSIONS_ALPN: &[u8] = b"sustain-versions";

/// The contiguous range of wire versions that a node supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Versions {
    least: u16,
    greatest: u16,
}

impl Default for Versions {
    fn default() -> Self {
        Self { least: WIRE_VERSION_MIN, greatest: WIRE_VERSION }
    }
}

impl Versions {
    /// Creates an inclusive range; `None` if it is empty, or has over two versions.
    #[must_use]
    pub const fn new(least: u16, greatest: u16) -> Option<Self> {
        if least <= greatest && greatest - least <= 1 { Some(Self { least, greatest }) } else { None }
    }

    /// The lowest version.
    #[must_use]
    pub const fn least(self) -> u16 {
        self.least
    }

    /// The versions from `least` on; `None` if there are none.
    #[must_use]
    pub fn since(self, least: u16) -> Option<Self> {
        Self::new(self.least.max(least), self.greatest)
    }

    /// The protocol names of a lane, the greatest version first.
    pub fn alpns(self, lane: Lane) -> impl Iterator<Item = Vec<u8>> {
        (self.least..=self.greatest).rev().map(move |version| lane.alpn(version))
    }

    /// The highest version that both support.
    #[must_use]
    pub fn common(self, other: Self) -> Option<u16> {
        let greatest = self.greatest.min(other.greatest);
        (greatest >= self.least.max(other.least)).then_some(greatest)
    }

    /// The text sent when there is no common version: both bounds in decimal.
    #[must_use]
    pub fn to_text(self) -> String {
        format!("{}-{}", self.least, self.greatest)
    }

    /// Parses a peer's range, which may span more than two versions.
    #[must_use]
    pub fn from_text(text: &[u8]) -> Option<Self> {
        let (least, greatest) = std::str::from_utf8(text).ok()?.split_once('-')?;
        let (least, greatest) = (number(least)?, number(greatest)?);
        (least <= greatest).then_some(Self { least, greatest })
    }

    /// Describes a version mismatch with `other` for this node's operator.
    #[must_use]
    pub fn mismatch(self, other: Self) -> String {
        let advice = if other.greatest < WIRE_VERSION_MIN {
            "upgrade it first, to release 0.4 or later"
        } else if other.greatest < self.least {
            "upgrade it first"
        } else {
            "upgrade this one"
        };
        format!("speaks {other}, this node {self}; {advice}")
    }
}

impl std::fmt::Display for Versions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { least, greatest } = self;
        match greatest - least {
            0 => write!(f, "version {least} of the wire"),
            1 => write!(f, "versions {least} and {greatest} of the wire"),
            _ => write!(f, "versions {least} to {greatest} of the wire"),
        }
    }
}

/// Parses a number only in the form that [`Versions::to_text`] and [`Lane::alpn`] write.
fn number(digits: &str) -> Option<u16> {
    let is_plain = digits.bytes().all(|digit| digit.is_ascii_digit()) && !digits.starts_with('0');
    digits.parse().ok().filter(|_| is_plain)
}

impl Lane {
    const fn word(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Bulk => "bulk",
            Self::Forward => "forward",
        }
    }

    /// The lane's protocol name in the handshake, at a version.
    #[must_use]
    pub fn alpn(self, version: u16) -> Vec<u8> {
        format!("sustain-{}/{version}", self.word()).into_bytes()
    }

    /// The lane and the version that a protocol name stands for.
    #[must_use]
    pub fn of_alpn(name: &[u8]) -> Option<(Self, u16)> {
        let (word, version) = std::str::from_utf8(name).ok()?.strip_prefix("sustain-")?.split_once('/')?;
        let lane = Self::ALL.into_iter().find(|lane| lane.word() == word)?;
        Some((lane, number(version)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn versions(least: u16, greatest: u16) -> Versions {
        Versions::new(least, greatest).unwrap()
    }

    #[test]
    fn highest_common_version_is_chosen() {
        assert_eq!(versions(3, 4).common(versions(4, 5)), Some(4));
        assert_eq!(versions(3, 4).common(versions(3, 4)), Some(4));
        assert_eq!(versions(3, 3).common(versions(3, 4)), Some(3));
        assert_eq!(versions(2, 3).common(versions(4, 5)), None);
        assert!(Versions::new(3, 5).is_none() && Versions::new(4, 3).is_none());
        assert_eq!(Versions::new(WIRE_VERSION_MIN, WIRE_VERSION), Some(Versions::default()));
        assert_eq!(Versions::default().since(9), Some(versions(9, WIRE_VERSION)));
    }

    #[test]
    fn alpn_names_parse_strictly() {
        for lane in Lane::ALL {
            let names: Vec<Vec<u8>> = versions(9, 10).alpns(lane).collect();
            assert_eq!(
                names.iter().filter_map(|name| Lane::of_alpn(name)).collect::<Vec<_>>(),
                [(lane, 10), (lane, 9)]
            );
        }
        assert_eq!(Lane::Bulk.alpn(3), b"sustain-bulk/3");
        for other in [
            &b"sustain-bulk"[..],
            b"sustain-bulk/",
            b"sustain-bulk/03",
            b"sustain-bulk/+3",
            b"sustain-bulk/99999",
            b"sustain-join/2",
            b"h3",
            b"\xff",
            VERSIONS_ALPN,
        ] {
            assert_eq!(Lane::of_alpn(other), None);
        }
    }

    #[test]
    fn mismatch_says_which_node_to_upgrade() {
        let (old, new) = (versions(8, 8), versions(9, 10));
        let expected =
            "speaks version 8 of the wire, this node versions 9 and 10 of the wire; upgrade it first";
        assert_eq!(new.mismatch(old), expected);
        assert!(new.mismatch(Versions::from_text(b"4-7").unwrap()).ends_with("to release 0.4 or later"));
        assert!(old.mismatch(new).ends_with("upgrade this one"));
        for each in [old, new] {
            assert_eq!(Versions::from_text(each.to_text().as_bytes()), Some(each));
        }
        for wrong in ["", "3", "4-3", "3-", "-3", "3-4-5", "03-04"] {
            assert_eq!(Versions::from_text(wrong.as_bytes()), None, "{wrong}");
        }
    }
}
