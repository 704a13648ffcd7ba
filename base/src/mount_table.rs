//! The escapes of fstab(5) and of the kernel's mount tables.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

/// Decodes a field, in which a backslash and three octal digits stand for a byte, such as `\040` for a space.
#[must_use]
pub fn unescape_mount_field(field: &[u8]) -> OsString {
    let mut plain = Vec::with_capacity(field.len());
    let mut rest = field;
    while let [first, tail @ ..] = rest {
        if let (b'\\', [a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', tail @ ..]) = (*first, tail) {
            plain.push((a - b'0') << 6 | (b - b'0') << 3 | (c - b'0'));
            rest = tail;
        } else {
            plain.push(*first);
            rest = tail;
        }
    }
    OsString::from_vec(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_three_octal_digits_are_an_escape() {
        assert_eq!(unescape_mount_field(br"a\040b\011\012\134040"), "a b\t\n\\040");
        assert_eq!(unescape_mount_field(br"\400\08\+12\04"), r"\400\08\+12\04");
    }
}
