//! Builds the root file system of the demo's guest: this program as `/init`, its libraries, and kernel modules.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use super::init::MODULES;

/// The directory of the libraries, which the guest names in `LD_LIBRARY_PATH`.
pub(super) const LIBRARIES: &str = "libraries";

const DIRECTORY: u32 = 0o040_755;
const EXECUTABLE: u32 = 0o100_755;

/// Writes the archive.
pub(super) fn write(to: impl Write, program: &Path, modules: &[PathBuf]) -> io::Result<()> {
    let mut archive = Archive { to, directories: BTreeSet::new() };
    archive.file("init", &fs::read(program)?)?;
    // ld.so(8): with this variable, the loader lists the libraries instead of running the program.
    let listed = Command::new(program).arg("--version").env("LD_TRACE_LOADED_OBJECTS", "1").output()?;
    for line in String::from_utf8_lossy(&listed.stdout).lines() {
        let Some((entry, _address)) = line.trim().rsplit_once(" (") else { continue };
        // The loader itself is listed by its path, which the program contains.
        let (needed, path) = entry.split_once(" => ").unwrap_or((entry, entry));
        if path.starts_with('/') {
            let name =
                needed.strip_prefix('/').map_or_else(|| format!("{LIBRARIES}/{needed}"), str::to_owned);
            archive.file(&name, &fs::read(path)?)?;
        }
    }
    archive.directory(MODULES)?;
    for (number, path) in modules.iter().enumerate() {
        archive.file(&format!("{MODULES}/{number:03}.ko"), &read_module(path)?)?;
    }
    archive.entry("TRAILER!!!", 0, &[])
}

fn read_module(path: &Path) -> io::Result<Vec<u8>> {
    let program = match path.extension().and_then(|extension| extension.to_str()) {
        Some("xz") => "xz",
        Some("zst") => "zstd",
        Some("gz") => "gzip",
        _ => return fs::read(path),
    };
    match Command::new(program).arg("-dc").arg(path).output() {
        Ok(output) if output.status.success() => Ok(output.stdout),
        _ => Err(io::Error::other(format!("cannot decompress {} with {program}", path.display()))),
    }
}

/// A cpio archive in the `newc` format, as in the kernel's `early-userspace/buffer-format`.
struct Archive<W> {
    to: W,
    directories: BTreeSet<String>,
}

impl<W: Write> Archive<W> {
    fn file(&mut self, name: &str, contents: &[u8]) -> io::Result<()> {
        name.match_indices('/').try_for_each(|(end, _)| self.directory(&name[..end]))?;
        self.entry(name, EXECUTABLE, contents)
    }

    fn directory(&mut self, name: &str) -> io::Result<()> {
        if self.directories.insert(name.to_owned()) { self.entry(name, DIRECTORY, &[]) } else { Ok(()) }
    }

    fn entry(&mut self, name: &str, mode: u32, contents: &[u8]) -> io::Result<()> {
        let bytes = u32::try_from(contents.len()).map_err(io::Error::other)?;
        // Inode, mode, owner, group, links, time, size, four device numbers, name size and checksum.
        let fields = [0, mode, 0, 0, 1, 0, bytes, 0, 0, 0, 0, name.len() as u32 + 1, 0];
        let header = format!("070701{}{name}\0", fields.map(|field| format!("{field:08x}")).concat());
        for part in [header.as_bytes(), contents] {
            self.to.write_all(part)?;
            self.to.write_all(&[0; 3][..part.len().next_multiple_of(4) - part.len()])?;
        }
        Ok(())
    }
}
