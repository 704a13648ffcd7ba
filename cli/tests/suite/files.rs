//! Round trips through a standalone store. Files are restored bit for bit, also after kills and corruption.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::process::Stdio;
use std::time::Duration;

use rustix::fs::{SeekFrom, seek};

use crate::support::{Bench, files_below, noise, pack_of, patch, snapctl, wait_for_process};

#[test]
fn files_of_any_size_are_restored_exactly() {
    let bench = Bench::new();
    let mut regions = Vec::new();
    for bytes in [0, 1, 65_535, 65_536, 65_537, 300_000] {
        regions.push((
            format!("noise{bytes}"),
            bench.write(&format!("n{bytes}"), &noise(bytes as u64 + 1, bytes)),
        ));
        regions.push((format!("zero{bytes}"), bench.write(&format!("z{bytes}"), &vec![0; bytes])));
    }
    let listed: Vec<_> = regions.iter().map(|(name, path)| (name.as_str(), path.as_path())).collect();
    let pushed = bench.push("files", &listed);
    let directory = bench.gather(pushed["snapshot"].as_str().unwrap(), "out");
    for (name, path) in listed {
        assert_eq!(fs::read(directory.join(name)).unwrap(), fs::read(path).unwrap(), "{name}");
    }
}

#[test]
fn a_sparse_gigabyte_is_restored_sparse() {
    let bench = Bench::new();
    let path = bench.write("ram", b"");
    fs::File::options().write(true).open(&path).unwrap().set_len(1 << 30).unwrap();
    patch(&path, 123_456_789, &noise(7, 100_000));
    patch(&path, (1 << 30) - 5, b"tail!");
    let pushed = bench.push("sparse", &[("ram", &path)]);
    assert_eq!(pushed["bytes_in"], 1 << 30);
    assert!(pushed["bytes_new"].as_u64().unwrap() < 300_000, "{pushed}");
    let out = bench.gather("sparse@latest", "out").join("ram");
    assert!(fs::metadata(&out).unwrap().blocks() * 512 < 8 << 20, "zeros were written");
    let files = [path, out].map(|path| fs::File::open(path).unwrap());
    assert_eq!(files[1].metadata().unwrap().len(), 1 << 30);
    // Holes read as zeros, so the files are equal if they agree wherever either has data.
    for file in &files {
        let mut end = 0;
        while let Some(start) = next_data(file, end) {
            end = seek(file, SeekFrom::Hole(start)).unwrap();
            let [pushed, gathered] = files.each_ref().map(|file| {
                let mut bytes = vec![0; (end - start) as usize];
                file.read_exact_at(&mut bytes, start).unwrap();
                bytes
            });
            assert!(pushed == gathered, "the files differ in {start}..{end}");
        }
        assert_eq!(end, 1 << 30);
    }
}

fn next_data(file: &fs::File, offset: u64) -> Option<u64> {
    match seek(file, SeekFrom::Data(offset)) {
        Err(rustix::io::Errno::NXIO) => None,
        result => Some(result.unwrap()),
    }
}

#[test]
fn an_unchanged_push_stores_no_chunk_and_a_changed_one_only_what_changed() {
    let bench = Bench::new();
    let path = bench.write("ram", &noise(1, 4 << 20));
    bench.push("s", &[("ram", &path)]);
    let same = bench.push("s", &[("ram", &path)]);
    assert_eq!((&same["chunks_new"], &same["chunks_changed"]), (&0.into(), &0.into()));
    for page in [3_u64, 200, 201] {
        patch(&path, page * 4_096, &noise(page, 4_096));
    }
    let changed = bench.push("s", &[("ram", &path)]);
    // Page 3 is in one chunk, pages 200 and 201 are in another.
    assert_eq!(changed["chunks_changed"], 2);
    assert!(changed["bytes_new"].as_u64().unwrap() < 2 * 65_536 + 16_384, "{changed}");
}

#[test]
fn a_push_never_rebases_and_a_rebase_reports_what_it_drops() {
    let bench = Bench::new();
    let path = bench.write("ram", &noise(1, 1 << 20));
    let first = bench.push("s", &[("ram", &path)]);
    assert!(first["base"].is_null());
    let mut last = first.clone();
    for step in 0..4_u64 {
        patch(&path, step * 65_536, &noise(step + 9, 65_536));
        last = bench.push("s", &[("ram", &path)]);
        assert_eq!(last["base"], first["snapshot"]);
    }
    let before = fs::read(&path).unwrap();
    let rebased = bench.json(&["rebase", "s"]);
    assert_eq!(rebased["dropped"].as_array().unwrap().len(), 4);
    assert_eq!(rebased["kept"][0][0], last["snapshot"]);
    // The snapshot is reachable by its old ID, its new ID and its position.
    for (number, selector) in
        [last["snapshot"].as_str().unwrap(), rebased["base"].as_str().unwrap(), "s@latest"]
            .into_iter()
            .enumerate()
    {
        let out = bench.gather(selector, &format!("out{number}"));
        assert_eq!(fs::read(out.join("ram")).unwrap(), before);
    }
    let gone = bench.run(&["gather", first["snapshot"].as_str().unwrap(), "--to", "/nonexistent/x"]);
    assert_eq!(gone.status.code(), Some(10));
    assert_eq!(bench.json(&["log", "s"]).as_array().unwrap().len(), 1);
    assert_eq!(bench.json(&["verify"])["bad"].as_array().unwrap().len(), 0);
}

#[test]
fn a_standalone_store_creates_a_private_key() {
    let bench = Bench::new();
    bench.push("s", &[("ram", &bench.write("ram", b"hello"))]);
    let mode = fs::metadata(bench.store().join("keys/s")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

#[test]
fn a_flipped_bit_in_any_file_never_yields_wrong_data() {
    let bench = Bench::new();
    let path = bench.write("ram", &noise(5, 200_000));
    bench.push("s", &[("ram", &path)]);
    patch(&path, 70_000, b"changed");
    bench.push("s", &[("ram", &path)]);
    let right = fs::read(&path).unwrap();
    for file in files_below(&bench.store()) {
        let bytes = fs::read(&file).unwrap();
        for at in [0, bytes.len() / 2, bytes.len() - 1] {
            patch(&file, at as u64, &[bytes[at] ^ 0x40]);
            let out = bench.path("out");
            let output = bench.run(&["gather", "s@latest", "--to", out.to_str().unwrap()]);
            let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
            match output.status.code() {
                Some(0) => {
                    assert!(
                        fs::read(out.join("ram")).unwrap() == right,
                        "wrong after a flip in {}",
                        file.display()
                    );
                }
                Some(10 | 13) => {}
                code => panic!("{code:?} after a flip in {} at {at}: {stderr}", file.display()),
            }
            assert!(!stderr.contains("panicked"), "{stderr}");
            let _ = fs::remove_dir_all(&out);
            fs::write(&file, &bytes).unwrap();
        }
    }
}

#[test]
fn a_killed_push_leaves_a_usable_store() {
    let bench = Bench::new();
    let path = bench.write("ram", &noise(1, 1 << 20));
    bench.push("s", &[("ram", &path)]);
    let big = bench.write("big", &noise(2, 48 << 20));
    for delay_ms in [5, 20, 45, 80, 130, 200, 300] {
        let mut push = snapctl()
            .arg("--store")
            .arg(bench.store())
            .args(["push", "s", "--region", &format!("ram={}", big.display())])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        // The exact moment does not matter: the checks must hold after any.
        std::thread::sleep(Duration::from_millis(delay_ms));
        let _ = push.kill();
        push.wait().unwrap();
        assert_eq!(bench.json(&["verify"])["bad"].as_array().unwrap().len(), 0, "{delay_ms} ms");
        assert!(!bench.json(&["log", "s"]).as_array().unwrap().is_empty());
    }
    bench.push("s", &[("ram", &path)]);
    let out = bench.gather("s@latest", "out");
    assert_eq!(fs::read(out.join("ram")).unwrap(), fs::read(&path).unwrap());
}

/// Regression: a rebase promoted a snapshot with a damaged pack and dropped the intact ones before it.
#[test]
fn a_rebase_onto_a_damaged_snapshot_is_refused_and_drops_nothing() {
    let bench = Bench::new();
    let path = bench.write("ram", &noise(1, 400_000));
    let first = bench.push("s", &[("ram", &path)]);
    let before = fs::read(&path).unwrap();
    fs::write(&path, noise(2, 400_000)).unwrap();
    let second = bench.push("s", &[("ram", &path)]);
    patch(&pack_of(&bench, &second), 100_000, b"oops");
    let refused = bench.run(&["rebase", "s"]);
    assert_eq!(refused.status.code(), Some(13), "{}", String::from_utf8_lossy(&refused.stderr));
    let out = bench.gather(first["snapshot"].as_str().unwrap(), "out");
    assert_eq!(fs::read(out.join("ram")).unwrap(), before);
}

/// Regression: when a pack of the newest snapshot was missing, `@latest` resolved to an older one, a rebase promoted
/// that, and `log` omitted the newest.
#[test]
fn latest_does_not_fall_back_when_a_pack_is_missing() {
    let bench = Bench::new();
    let path = bench.write("ram", &noise(1, 200_000));
    let older = bench.push("s", &[("ram", &path)]);
    let before = fs::read(&path).unwrap();
    fs::write(&path, noise(2, 200_000)).unwrap();
    let newest = bench.push("s", &[("ram", &path)]);
    fs::remove_file(pack_of(&bench, &newest)).unwrap();
    let out = bench.path("out");
    let output = bench.run(&["gather", "s@latest", "--to", out.to_str().unwrap()]);
    assert_eq!(output.status.code(), Some(13), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(!out.join("ram").exists());
    let rebase = bench.run(&["rebase", "s"]);
    assert_eq!(rebase.status.code(), Some(13), "{}", String::from_utf8_lossy(&rebase.stderr));
    let log = bench.run(&["log", "s"]);
    let stderr = String::from_utf8_lossy(&log.stderr).into_owned();
    assert!(log.status.success() && stderr.contains("warning: 1 of 2 snapshots cannot be read"), "{stderr}");
    let out = bench.gather(older["snapshot"].as_str().unwrap(), "older");
    assert_eq!(fs::read(out.join("ram")).unwrap(), before, "nothing is dropped");
}

#[test]
fn pipes_and_character_devices_are_refused_without_blocking() {
    let bench = Bench::new();
    let pipe = bench.path("pipe");
    assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    for path in [pipe.to_str().unwrap(), "/dev/zero"] {
        let output = bench.run(&["push", "s", "--region", &format!("ram={path}")]);
        assert_eq!(output.status.code(), Some(1));
        assert!(
            String::from_utf8_lossy(&output.stderr).contains("neither a regular file nor a block device")
        );
    }
}

/// Regression: when every snapshot lacked a file, the store claimed to be empty and suggested a first push.
#[test]
fn snapshots_that_lack_a_file_are_damaged_and_not_absent() {
    let bench = Bench::new();
    let path = bench.write("ram", &noise(1, 200_000));
    let first = bench.push("s", &[("ram", &path)]);
    patch(&path, 0, b"changed");
    bench.push("s", &[("ram", &path)]);
    fs::remove_file(pack_of(&bench, &first)).unwrap();
    for command in ["log", "rebase"] {
        let output = bench.run(&[command, "s"]);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(13), "{command}: {stderr}");
        assert!(stderr.contains("hint: `snapctl verify`"), "{command}: {stderr}");
    }
    let stderr = String::from_utf8_lossy(&bench.run(&["log", "s"]).stderr).into_owned();
    assert!(stderr.contains("2 snapshots of s cannot be read"), "{stderr}");
}

/// Regression: an interrupted rebase printed nothing. A signal that arrives before the handler is installed or after
/// the rebase has finished produces no message, so the delays count from the handler's installation, and vary.
#[test]
fn an_interrupted_rebase_is_reported_and_loses_nothing() {
    use rustix::process::{Pid, Signal, kill_process};
    let bench = Bench::new();
    let path = bench.write("ram", &noise(1, 16 << 20));
    let mut stderr = String::new();
    for (round, delay_ms) in
        [20_u64, 40, 60, 80, 100, 130, 160, 200, 250].into_iter().cycle().take(90).enumerate()
    {
        // Change enough that the rebase has to write half a base.
        patch(&path, 0, &noise(round as u64 + 2, 8 << 20));
        bench.push("s", &[("ram", &path)]);
        let mut rebase = snapctl();
        rebase.arg("--store").arg(bench.store()).args(["rebase", "s"]).stdout(Stdio::null());
        let process = rebase.stderr(Stdio::piped()).spawn().unwrap();
        wait_for_process(&process, |directory| {
            let status = fs::read_to_string(directory.join("status")).unwrap();
            let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap();
            // The second bit stands for SIGINT.
            u64::from_str_radix(caught.trim(), 16).unwrap() & 0b10 != 0
        });
        std::thread::sleep(Duration::from_millis(delay_ms));
        let _ = kill_process(Pid::from_child(&process), Signal::INT);
        let output = process.wait_with_output().unwrap();
        stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        if output.status.code() == Some(130) {
            break;
        }
    }
    assert!(stderr.contains("interrupted; nothing was lost"), "no signal fell within a rebase: {stderr}");
    assert_eq!(bench.json(&["verify"])["bad"].as_array().unwrap().len(), 0);
    let out = bench.gather("s@latest", "out");
    assert_eq!(fs::read(out.join("ram")).unwrap(), fs::read(&path).unwrap());
}

/// Regression: a gather overwrote any file that had a region's name.
#[test]
fn a_gather_overwrites_other_files_only_with_force() {
    let bench = Bench::new();
    let path = bench.write("ram", b"pushed");
    bench.push("s", &[("ram", &path)]);
    let out = bench.path("out");
    fs::create_dir(&out).unwrap();
    fs::write(out.join("ram"), "theirs").unwrap();
    let gather = ["gather", "s@latest", "--to", out.to_str().unwrap()];
    let output = bench.run(&gather);
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(2), "{stderr}");
    assert!(stderr.contains("out/ram already exists") && stderr.contains("--force"), "{stderr}");
    assert_eq!(fs::read(out.join("ram")).unwrap(), b"theirs");
    bench.gather("s@latest", "out");
    assert_eq!(fs::read(out.join("ram")).unwrap(), b"pushed");
    assert!(bench.run(&gather).status.success(), "gathering identical contents needs no --force");
}
