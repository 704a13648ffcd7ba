//! Confines unsafe code to the files listed here.

use crate::{Finding, Source};

/// Files that may hold unsafe code, each with its reason.
const ALLOWED: [(&str, &str); 21] = [
    ("archive/src/folder.rs", "close_range is a system call without a safe wrapper"),
    ("archive/src/socket.rs", "SIOCOUTQ is a system call without a safe wrapper"),
    ("cli/src/allocator.rs", "the settings of the C library's allocator have no safe wrapper"),
    ("store/src/format/coding/product.rs", "vector instructions that are selected at run time"),
    ("base/src/close.rs", "no safe wrapper of close returns its error"),
    ("store/tests/it/trees/age.rs", "the statistics of the C library's allocator have no safe wrapper"),
    ("dev/fuzz/tests/corpus.rs", "an allocator that counts, to see that parsers stay within bounds"),
    ("dev/testkit/src/tun.rs", "TUNSETIFF is a system call without a safe wrapper"),
    ("vmdriver/preload/src/lib.rs", "replaces a function of the C library, and is called as one"),
    ("vmdriver/preload/src/libc.rs", "declares functions of the C library"),
    (
        "appliance/guest/src/files/properties.rs",
        "the helper has no dependencies, and needs extended attributes",
    ),
    ("appliance/guest/src/sys.rs", "needs netlink, syncfs and terminals in a program without dependencies"),
    ("appliance/guest/src/space.rs", "calls statvfs in a program without dependencies"),
    ("vmdriver/preload/src/pacing.rs", "timers and a signal handler have no safe wrapper"),
    ("vmdriver/preload/src/protect.rs", "userfaultfd is system calls without a safe wrapper"),
    ("testdata/guest-load/server.rs", "a test guest without dependencies needs epoll and a listen backlog"),
    ("vmdriver/src/firewall/lan/port.rs", "the address and options of a packet socket have no safe wrapper"),
    ("vmdriver/src/memory/mapping.rs", "reads guest memory, which changes concurrently, through a mapping"),
    ("vmdriver/src/memory/tracking/pagemap.rs", "PAGEMAP_SCAN is a system call without a safe wrapper"),
    ("vmdriver/src/sys/confinement.rs", "a child restricts itself between the fork and the exec"),
    ("vmdriver/src/sys/label.rs", "another process's resource limits have no safe wrapper"),
];

/// Text that marks or permits unsafe code.
const SIGNS: [&str; 6] =
    ["unsafe {", "unsafe fn", "unsafe impl", "unsafe extern", "unsafe trait", "(unsafe_code"];

/// Finds unsafe code outside the listed files.
#[must_use]
pub fn check_unsafety(source: &Source) -> Vec<Finding> {
    check(source, &ALLOWED)
}

fn check(source: &Source, allowed: &[(&str, &str)]) -> Vec<Finding> {
    // The signs themselves are spelled out in this file.
    let is_this = source.path == "dev/tidy/src/unsafety.rs";
    if !source.is_rust() || is_this || allowed.iter().any(|(path, _)| *path == source.path) {
        return Vec::new();
    }
    let code = |line: &str| line.split("//").next().unwrap_or("").to_owned();
    source
        .lines()
        .filter(|(_, line)| SIGNS.iter().any(|sign| code(line).contains(sign)))
        .map(|(number, _)| {
            source.finding(number, "unsafe code: name the file and the reason in dev/tidy/src/unsafety.rs")
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_sign_is_found_except_in_a_named_file() {
        for sign in SIGNS {
            let source = Source::new("a/src/b.rs", format!("fn a() {{\n    #[allow{sign} }}\n"));
            assert_eq!(check(&source, &[]).len(), 1, "{sign}");
            assert_eq!(check(&source, &[("a/src/b.rs", "because")]), [], "{sign}");
            assert_eq!(check(&source, &[("a/src/c.rs", "because")]).len(), 1, "{sign}");
        }
        assert_eq!(check(&Source::new("a.rs", "// unsafe { would be wrong here\n"), &[]), []);
    }
}
