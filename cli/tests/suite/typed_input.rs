//! Values and files as people type and save them, unusual paths, and text that a terminal must not obey.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::process::{Command, Output};

use serde_json::Value;
use sustain_proto::human::{is_unprintable, quoted};
use sustain_testkit::host::{Need, lacks, tool};

use crate::support::{Bench, noise, patch, snapctl};

/// A legal file name that a shell, QEMU, a URL and a terminal would each misread.
const ODD: &str = "-a b,c='d\"$e;%20#\n\x1b[31m\u{9b}\u{202e}f";

/// Runs a command in the bench's directory, and checks that its output is safe to show.
fn run<S: AsRef<OsStr>>(bench: &Bench, arguments: &[S]) -> (Output, String) {
    let output = snapctl().current_dir(&bench.folder).args(arguments).output().unwrap();
    let text = String::from_utf8([&output.stdout[..], &output.stderr].concat()).unwrap();
    assert!(!text.contains(|character| character != '\n' && is_unprintable(character)), "{text:?}");
    (output, text)
}

fn succeeds<S: AsRef<OsStr>>(bench: &Bench, arguments: &[S]) -> String {
    let (output, text) = run(bench, arguments);
    assert!(output.status.success(), "{text}");
    text
}

/// Creates the configuration of one node in `dir`, and the image `disk`.
fn init(bench: &Bench, dir: &str) -> String {
    bench.write("disk", &[0; 4_096]);
    let dir = format!("--dir={dir}");
    succeeds(bench, &["init", "--cluster", "c", "--nodes", "1", "--address", "127.0.0.1", &dir])
}

const CONFIG: &str = "c/node-1/config.toml";

fn add(bench: &Bench, name: &str, options: &[&str]) -> (Output, String) {
    let common = ["--config", CONFIG, "service", "add", name, "--accel", "tcg", "--tolerance", "0"];
    run(bench, &[&common, options].concat())
}

#[test]
fn flags_and_the_configuration_take_the_same_spellings() {
    let bench = Bench::new();
    init(&bench, "c");
    let options = ["--disk", "disk", "--forward", "8080", "--memory", "0.25 gb", "--interval", "1m0.5s"];
    let (output, text) = add(&bench, "web", &options);
    assert!(output.status.success(), "{text}");
    // Older nodes read only the canonical forms.
    let written = fs::read_to_string(bench.path(CONFIG)).unwrap();
    assert!(written.contains("\"256MiB\"") && written.contains("\"60500ms\""), "{written}");
    let list = ["--config", CONFIG, "--json", "service", "ls"];
    let listed = succeeds(&bench, &list);
    let typed = written.replace("256MiB", "0.25 gb").replace("60500ms", "1m0.5s");
    bench.write(CONFIG, format!("\u{feff}{}", typed.trim_end().replace('\n', "\r\n")).as_bytes());
    assert_eq!(succeeds(&bench, &list), listed);

    for (value, cause) in [("1,5G", "with a point"), ("2048", "has no unit")] {
        let (output, text) = add(&bench, "other", &["--disk", "disk", "--memory", value]);
        assert!(output.status.code() == Some(2) && text.contains(cause), "{text}");
        bench.write(CONFIG, written.replace("256MiB", value).as_bytes());
        assert!(run(&bench, &list).1.contains(cause));
    }
}

#[test]
fn service_add_names_a_file_that_is_not_a_disk() {
    let bench = Bench::new();
    init(&bench, "c");
    let before = fs::read(bench.path(CONFIG)).unwrap();
    for (at, signature, named) in
        [(0, &b"\xfd7zXZ\0"[..], "xz"), (257, b"ustar", "OVA"), (32_768, b"\x01CD001", "ISO")]
    {
        patch(&bench.write("my disk.img", &[0; 65_536]), at, signature);
        let (output, text) = add(&bench, "web", &["--disk", "my disk.img", "--forward", "8080"]);
        assert!(!output.status.success() && text.contains(named) && text.contains("my disk.img'"), "{text}");
    }
    assert_eq!(fs::read(bench.path(CONFIG)).unwrap(), before);
}

/// Regression: a directory named `~` was created.
#[test]
fn a_tilde_is_refused_unless_such_a_directory_exists() {
    let bench = Bench::new();
    succeeds(&bench, &["init", "--nodes=1", "--address=127.9.45.1", "--dir=c"]);
    let written = fs::read_to_string(bench.path(CONFIG)).unwrap();
    let edited = format!("notify = ['/~/notify']\n{}", written.replace("store = \"", "store = \"~/"));
    bench.write(CONFIG, edited.as_bytes());
    let node = ["node", "--stop-with-stdin", "--config", CONFIG];
    for arguments in
        [&node[..], &["init", "--nodes=1", "--dir=~/c"], &["--store=~/s", "push", "s", "--region=r=r"]]
    {
        let (output, text) = run(&bench, arguments);
        assert!(output.status.code() == Some(2) && text.contains("home directory"), "{text}");
    }
    assert!(!bench.path("~").exists());

    fs::create_dir(bench.path("c/node-1/~")).unwrap();
    let text = succeeds(&bench, &node);
    assert!(bench.path("c/node-1/~/store").is_dir());
    assert!(text.contains("/~/notify"), "{text}");
}

#[test]
fn a_change_list_may_come_from_windows() {
    let bench = Bench::new();
    let path = bench.write("ram", &noise(1, 200_000));
    bench.push("s", &[("ram", &path)]);
    let list = "\u{feff}0 1\r\n131072 1";
    let lists = [list.as_bytes().to_vec(), list.encode_utf16().flat_map(u16::to_le_bytes).collect()];
    for (step, list) in (0..).zip(lists) {
        bench.write("list", &list);
        [0, 131_072].into_iter().for_each(|at| patch(&path, at, &[step]));
        succeeds(&bench, &["--store", "store", "push", "s", "--region", "ram=ram", "--changed", "ram=list"]);
        assert!(fs::read(bench.gather("s@latest", "out").join("ram")).unwrap() == fs::read(&path).unwrap());
    }
}

#[test]
fn a_store_and_its_files_may_have_any_path() {
    let long = vec!["x".repeat(250); 4].join("/");
    for dir in [OsStr::new(ODD), OsStr::new(&long), OsStr::from_bytes(b"caf\xe9")] {
        let bench = Bench::new();
        let absolute = bench.folder.path().join(dir);
        fs::create_dir_all(&absolute).unwrap();
        fs::write(absolute.join("file"), noise(1, 5_000)).unwrap();
        let word = |before: &str, after: &str| {
            OsString::from_vec([before.as_bytes(), dir.as_bytes(), after.as_bytes()].concat())
        };
        let store = word("--store=", "/store");
        succeeds(&bench, &[&store, &"push".into(), &"s".into(), &word("--region=r=", "/file")]);
        succeeds(&bench, &[&store, &"gather".into(), &"s@latest".into(), &word("--to=", "/out")]);
        succeeds(&bench, &[&store, &"verify".into(), &"--json".into()]);
        assert_eq!(fs::read(absolute.join("out/r")).unwrap(), noise(1, 5_000));
    }
}

#[test]
fn errors_show_control_characters_as_text_and_json_keeps_them() {
    let bench = Bench::new();
    let region = format!("--region=r={ODD}");
    let (output, text) = run(&bench, &["--store", "store", "--json", "push", "s", &region]);
    assert!(text.contains(r"\u{1b}[31m\u{9b}\u{202e}f"), "{text}");
    let failure: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(failure["error"].as_str().unwrap().contains(ODD), "{failure}");
    for arguments in [&["plan", "--nodes", "3", "--data", "1\x1b[2J\u{202e}G"][..], &["x\x1b[2J\u{202e}"]] {
        let (output, text) = run(&bench, arguments);
        assert!(output.status.code() == Some(2) && text.contains(r"\u{1b}[2J\u{202e}"), "{text}");
    }
}

/// Regression: the key was echoed as an unknown option.
#[test]
fn a_private_key_in_place_of_a_public_one_is_not_echoed() {
    let key = "-----BEGIN OPENSSH PRIVATE KEY-----\nc2VjcmV0\n-----END OPENSSH PRIVATE KEY-----";
    let (output, text) =
        run(&Bench::new(), &["service", "create", "web", "--disk", "disk", "--ssh-key", key]);
    assert!(!output.status.success() && text.contains("private key") && !text.contains("c2VjcmV0"), "{text}");
}

/// Regression: the nodes never met, and nothing said why.
#[test]
fn init_and_the_node_warn_of_mixed_address_families() {
    let bench = Bench::new();
    let text = succeeds(&bench, &["init", "--nodes=2", "--address=127.9.45.2", "--address=::1", "--dir=c"]);
    assert!(text.contains("has only IPv4") && text.contains("has only IPv6"), "{text}");
    let text = succeeds(&bench, &["node", "--stop-with-stdin", "--config", CONFIG]);
    assert!(text.contains("cannot use the IPv6 address [::1]:7411"), "{text}");
}

#[test]
fn diff_escapes_the_names_of_a_guest() {
    if lacks(Need::E2fsprogs) {
        return;
    }
    let bench = Bench::new();
    fs::create_dir(bench.path("root")).unwrap();
    for content in ["before", "after"] {
        bench.write(&format!("root/{ODD}"), content.as_bytes());
        let mut mkfs = tool("mkfs.ext4");
        mkfs.current_dir(&bench.folder).args([
            "-qF",
            "-b4096",
            "-O^has_journal",
            "-d",
            "root",
            "image",
            "2M",
        ]);
        assert!(mkfs.output().unwrap().status.success());
        bench.push("s", &[("disk0", &bench.path("image"))]);
    }
    let text = succeeds(&bench, &["--store", "store", "diff", "s@-1", "s@latest"]);
    assert!(text.contains(r"#\n\u{1b}[31m\u{9b}\u{202e}f: "), "{text}");
    let found = bench.json(&["diff", "s@-1", "s@latest"]);
    let files = found["regions"][0]["ext4"]["files"].as_array().unwrap();
    assert!(files.iter().any(|file| file["path"] == format!("/{ODD}")), "{found}");
}

/// The words that bash reads from a command line.
fn words_of(line: &str) -> Vec<Vec<u8>> {
    let output = Command::new("bash").arg("-c").arg(format!(r"printf '%s\0' {line}")).output().unwrap();
    assert!(output.status.success(), "{line}");
    let words = output.stdout.strip_suffix(b"\0").unwrap().split(|byte| *byte == 0);
    words.map(<[u8]>::to_vec).collect()
}

#[test]
fn a_shell_reads_quoted_words_back_exactly() {
    let alphabet = b"a7 '\"\\$`!*?[{,}~#&;<|=-\n\t\x1b\xc3\xa9\xff";
    let word = |seed: u64| -> Vec<u8> {
        noise(seed, 8)
            .iter()
            .take(seed as usize % 9)
            .map(|byte| alphabet[*byte as usize % alphabet.len()])
            .collect()
    };
    let words: Vec<_> = (0..1_000).map(word).chain([ODD.into()]).collect();
    let line: Vec<_> = words.iter().map(|word| quoted(OsStr::from_bytes(word))).collect();
    assert!(!line.concat().contains(is_unprintable));
    assert_eq!(words_of(&line.join(" ")), words);
}

#[test]
fn the_command_that_init_prints_can_be_pasted() {
    let bench = Bench::new();
    let text = init(&bench, ODD);
    let line = text.lines().find_map(|line| Some(&line[line.find("snapctl node ")?..])).expect(&text);
    let config = words_of(line).pop().unwrap();
    assert!(bench.folder.path().join(OsStr::from_bytes(&config)).is_file(), "{line}");
}
