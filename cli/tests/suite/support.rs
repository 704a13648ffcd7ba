//! Helpers that run `snapctl`, create files with known contents, and inspect processes.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::Value;
pub(crate) use sustain_testkit::process::{run_of, set_environment};
pub(crate) use sustain_testkit::random::noise;
use sustain_vmdriver::KERNEL_ARGS_PORTABLE;

/// The program under test.
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_snapctl");

/// A command that runs the program under test.
pub(crate) fn snapctl() -> Command {
    run_of(PROGRAM.as_ref())
}

/// A store in a temporary directory, and files to push into it.
pub(crate) struct Bench {
    pub(crate) folder: tempfile::TempDir,
}

impl Bench {
    pub(crate) fn new() -> Self {
        Self { folder: tempfile::tempdir().unwrap() }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub(crate) fn store(&self) -> PathBuf {
        self.path("store")
    }

    pub(crate) fn write(&self, name: &str, bytes: &[u8]) -> PathBuf {
        let path = self.path(name);
        fs::write(&path, bytes).unwrap();
        path
    }

    /// Runs a command on the store.
    pub(crate) fn run(&self, arguments: &[&str]) -> Output {
        snapctl().arg("--store").arg(self.store()).arg("--json").args(arguments).output().unwrap()
    }

    /// Runs a command that must succeed, and parses its output.
    pub(crate) fn json(&self, arguments: &[&str]) -> Value {
        let output = self.run(arguments);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{arguments:?}: {stderr}");
        serde_json::from_slice(&output.stdout).unwrap()
    }

    pub(crate) fn push(&self, service: &str, regions: &[(&str, &Path)]) -> Value {
        let mut arguments = vec!["push".to_owned(), service.to_owned()];
        for (name, path) in regions {
            arguments.extend(["--region".to_owned(), format!("{name}={}", path.display())]);
        }
        self.json(&arguments.iter().map(String::as_str).collect::<Vec<_>>())
    }

    /// Gathers into a directory, overwriting any files of another snapshot.
    pub(crate) fn gather(&self, snapshot: &str, to: &str) -> PathBuf {
        let directory = self.path(to);
        self.json(&["gather", snapshot, "--force", "--to", directory.to_str().unwrap()]);
        directory
    }
}

/// Overwrites bytes of a file in place.
pub(crate) fn patch(path: &Path, offset: u64, bytes: &[u8]) {
    fs::File::options().write(true).open(path).unwrap().write_all_at(bytes, offset).unwrap();
}

/// Flips one bit in the middle of a file.
pub(crate) fn flip(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(path, bytes).unwrap();
}

/// The file of the last pack that a push lists.
pub(crate) fn pack_of(bench: &Bench, pushed: &Value) -> PathBuf {
    let id = pushed["packs"].as_array().unwrap().last().unwrap()["id"].as_str().unwrap();
    let files = files_below(&bench.store().join("packs"));
    files.into_iter().find(|file| file.to_str().unwrap().contains(id)).unwrap()
}

/// All files under a directory.
pub(crate) fn files_below(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(files_below(&path));
        } else {
            files.push(path);
        }
    }
    files.sort();
    files
}

/// Processes whose command line contains this text.
pub(crate) fn processes_with(text: &str) -> Vec<u32> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc").unwrap().flatten() {
        let Ok(pid) = entry.file_name().to_string_lossy().parse::<u32>() else { continue };
        let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        if String::from_utf8_lossy(&line).contains(text) {
            found.push(pid);
        }
    }
    found
}

/// Waits until `is_ready` holds for a child's directory in `/proc`, or the child has exited. The child is not reaped.
pub(crate) fn wait_for_process(child: &std::process::Child, is_ready: impl Fn(&Path) -> bool) {
    let directory = PathBuf::from(format!("/proc/{}", child.id()));
    let has_exited = || fs::read_to_string(directory.join("stat")).unwrap().contains(") Z ");
    while !is_ready(&directory) && !has_exited() {
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
}

/// The directory of the test guest. Panics if the guest has not been built.
pub(crate) fn guest() -> PathBuf {
    let program = Path::new(env!("CARGO_BIN_EXE_snapctl"));
    let built = program.parent().unwrap().parent().unwrap().join("guest");
    let directory = std::env::var_os("SUSTAIN_GUEST_DIR").map_or(built, PathBuf::from);
    assert!(
        directory.join("vmlinuz").exists(),
        "no guest in {}: run `make setup` first",
        directory.display()
    );
    directory
}

/// The options of `service create` and `service add` that boot the test guest.
///
/// The kernel skips its self-tests, tracing, page table isolation and address randomisation. These cost little on a
/// real processor, but slow an emulated guest so much that it hides the delays which the tests judge.
pub(crate) fn guest_options() -> [String; 4] {
    [
        format!("--kernel={}", guest().join("vmlinuz").display()),
        format!("--initramfs={}", guest().join("initramfs.cpio.gz").display()),
        "--memory=128M".to_owned(),
        format!(
            "--kernel-args={KERNEL_ARGS_PORTABLE} quiet cryptomgr.notests mitigations=off nokaslr norandmaps \
             initcall_blacklist=tracer_init_tracefs,trace_eval_init,ftrace_check_for_weak_functions"
        ),
    ]
}
