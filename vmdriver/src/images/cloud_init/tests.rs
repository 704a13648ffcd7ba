//! Keys that ssh-keygen created, user-data as editors save it, and the seed as blkid sees it.

use std::ffi::OsStr;
use std::fs;
use std::io::Read;

use proptest::prelude::*;
use sustain_base::error_chain;
use sustain_testkit::host::tool;

use super::*;

/// A well-formed Ed25519 key of 32 zero bytes.
const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

fn keys(text: &str) -> Result<Vec<String>, SeedError> {
    let mut keys = SshKeys::default();
    keys.add_text(text.as_bytes(), "keys").map(|()| keys.lines().to_vec())
}

fn file_in(image: &[u8], name: &str) -> Vec<u8> {
    let volume = FileSystem::new(Cursor::new(image.to_vec()), FsOptions::new()).unwrap();
    let mut content = Vec::new();
    volume.root_dir().open_file(name).unwrap().read_to_end(&mut content).unwrap();
    content
}

#[test]
fn real_public_keys_are_accepted_and_private_ones_are_not_echoed() {
    let dir = tempfile::tempdir().unwrap();
    let script = "ssh-keygen -qN '' -t ed25519 -f a; ssh-keygen -qN '' -t ecdsa -m PEM -f b; \
                  ssh-keygen -qN '' -t rsa -b 1024 -m PKCS8 -f c; ssh-keygen -e -f c.pub > c.rfc";
    assert!(tool("sh").args(["-ec", script]).current_dir(&dir).status().unwrap().success());
    let read = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
    let mut all = SshKeys::default();
    for name in ["a", "b", "c"] {
        let public = format!("{name}.pub");
        all.add_argument(dir.path().join(&public).as_os_str()).unwrap();
        all.add_argument(OsStr::new(&read(&public))).unwrap();
        assert_eq!(all.lines().last().unwrap(), read(&public).trim());
        let private = read(name);
        let body: Vec<&str> = private.lines().skip(1).collect();
        for argument in [dir.path().join(name).as_os_str(), OsStr::new(&private)] {
            let error = all.add_argument(argument).unwrap_err();
            assert!(matches!(error, SeedError::PrivateKey { .. }));
            assert!(!format!("{error:?}").contains(body[0]));
        }
        let error = all.add_argument(OsStr::new(&body[..2].join("\n"))).unwrap_err();
        assert!(!format!("{error:?}").contains(body[0]));
    }
    assert_eq!(all.lines().len(), 3);
    assert!(read("c.pub").starts_with(&keys(&read("c.rfc")).unwrap()[0]));
}

#[test]
fn a_key_file_may_come_from_any_editor() {
    let restricted = format!(r#"from="10.0.0.1",command="echo \"a  b\"" {KEY}"#);
    let text = format!("\u{feff}# mine\r\n\r\n  {KEY}\tJosé's  laptop \r\n\u{feff}{restricted}\r\n{KEY}");
    assert_eq!(keys(&text).unwrap(), [format!("{KEY} José's laptop"), restricted, KEY.to_owned()]);
}

#[test]
fn a_bad_key_is_refused_with_its_line_and_cause() {
    for (line, cause) in [
        (KEY[..KEY.len() - 4].to_owned(), "truncated"),
        (KEY.replace("IAAAA", "IAAAA\n"), "one line"),
        (KEY.replace("ssh-ed25519", "ssh-rsa"), "does not match"),
        (format!("{KEY} \x1b[2J"), "control character"),
        (format!("example.org {KEY}"), "known_hosts"),
        (format!("my key: {KEY}"), "no known key type"),
        ("ssh-ed25519".to_owned(), "missing"),
        ("---- BEGIN SSH2 PUBLIC KEY ----".to_owned(), "END line"),
    ] {
        let message = keys(&format!("{KEY}\n{line}")).unwrap_err().to_string();
        assert!(message.starts_with("line 2 of keys") && message.contains(cause), "{message}");
    }
    assert!(matches!(keys("# none\n"), Err(SeedError::NoKey { .. })));
    let error =
        |argument: &str| error_chain(&SshKeys::default().add_argument(OsStr::new(argument)).unwrap_err());
    assert!(error("/nowhere/id.pub").starts_with("cannot read /nowhere/id.pub: No such file"));
    assert!(error("/dev/zero").contains("exceeds the limit"));
}

#[test]
fn user_data_is_normalized_or_refused() {
    let parse = |bytes: &[u8]| UserData::parse(bytes, "data").map(|data| data.bytes().to_vec());
    assert_eq!(parse(b"\xef\xbb\xbf#cloud-config\r\na: b").unwrap(), b"#cloud-config\na: b\n");
    assert_eq!(parse(b"\r\n#!/bin/sh\r\ntrue\r\n").unwrap(), b"#!/bin/sh\ntrue\n");
    assert_eq!(parse(b"---\n#cloud-config\na: b").unwrap(), b"#cloud-config\n---\na: b\n");
    for unchanged in [
        "#cloud-config\na: 5\u{a0}km\n".as_bytes(),
        &b"\x1f\x8b\x08\0\r\n"[..],
        b"Content-Type: multipart/mixed\nMIME-Version: 1.0\n",
    ] {
        assert_eq!(parse(unchanged).unwrap(), unchanged);
    }
    for ignored in [
        "",
        " \n",
        "password: hunter2\n",
        "# cloud-config\n",
        "#cloud-config\na:\u{a0}b",
        "#cloud-config\na:\n\u{a0} - b",
    ] {
        let error = parse(ignored.as_bytes()).unwrap_err();
        assert!(matches!(error, SeedError::Ignored { .. }) && !error.to_string().contains("hunter2"));
    }
    assert!(matches!(parse(b"#cloud-config\n\xe9"), Err(SeedError::NotText { .. })));
    assert!(matches!(UserData::read("/dev/zero".as_ref()), Err(SeedError::TooLarge { .. })));
}

#[test]
fn the_seed_holds_keys_and_user_data_together() {
    let mut keys = SshKeys::default();
    keys.add_text(format!("{KEY} a: \"b\" #c").as_bytes(), "keys").unwrap();
    let dir = tempfile::tempdir().unwrap();
    for bytes in [0, 100_000, (4 << 20) - 20] {
        let text = format!("#!/bin/sh\n#{}\n", "x".repeat(bytes));
        let user_data = UserData::parse(text.as_bytes(), "data").unwrap();
        let image = seed("web_1", "007", &keys, Some(&user_data)).unwrap();
        assert!(image == seed("web_1", "007", &keys, Some(&user_data)).unwrap());
        assert!(file_in(&image, "user-data") == text.as_bytes());
        let meta_data: serde_json::Value = serde_json::from_slice(&file_in(&image, "meta-data")).unwrap();
        let expected =
            serde_json::json!({"instance-id": "007", "local-hostname": "web-1", "public-keys": keys.lines()});
        assert_eq!(meta_data, expected);
        fs::write(dir.path().join("seed"), image).unwrap();
        let found = tool("blkid").args(["-p", "-o", "export"]).arg(dir.path().join("seed")).output().unwrap();
        let found = String::from_utf8(found.stdout).unwrap();
        assert!(found.contains("\nLABEL=CIDATA\n") && found.contains("\nTYPE=vfat\n"), "{found}");
    }
    assert!(file_in(&seed("web", "1", &keys, None).unwrap(), "user-data").starts_with(b"#cloud-config\n"));
}

/// Regression: the keys were only in the meta-data, where FreeBSD's nuageinit ignores them.
#[test]
fn the_default_user_data_lists_the_keys() {
    let user_data = |keys: &SshKeys| {
        String::from_utf8(file_in(&seed("web", "1", keys, None).unwrap(), "user-data")).unwrap()
    };
    let mut keys = SshKeys::default();
    assert_eq!(user_data(&keys), "#cloud-config\n{}\n");
    let restricted = format!(r#"from="10.0.0.1" {KEY} a: #b"#);
    keys.add_text(format!("{restricted}\n{KEY} José's").as_bytes(), "keys").unwrap();
    let expected = format!("#cloud-config\nssh_authorized_keys:\n  - '{restricted}'\n  - \"{KEY} José's\"\n");
    assert_eq!(user_data(&keys), expected);
}

proptest! {
    #[test]
    fn accepted_keys_are_single_lines_that_parse_again(
        before in r#"[a-z=" \\\n#é]{0,8}"#,
        cut in prop_oneof![Just(KEY.len()), 0..KEY.len()],
        after in r"[A=\t \r\n\x1b\u{2028}]{0,8}",
    ) {
        if let Ok(lines) = keys(&format!("{before} {}{after}", &KEY[..cut])) {
            prop_assert!(lines.iter().all(|line| !line.contains(['\n', '\r', '\x1b', '\u{2028}'])), "{:?}", lines);
            prop_assert_eq!(keys(&lines.join("\n")).unwrap(), lines);
        }
    }
}
