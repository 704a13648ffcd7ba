//! Repairs the containers' logs after a power cut, which a failover in disk mode is.
//!
//! ext4 can record a file's new size before its data, and the log then has zeros in place of its last lines. Docker
//! reads nothing beyond them.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The end of a log that may not have been written. Disk mode allows no more unwritten data.
const UNWRITTEN_BYTES_MAX: u64 = 4 << 20;

/// Docker splits a container's lines at 16 KiB, and an escape takes up to six bytes.
const LINE_BYTES_MAX: u64 = 128 << 10;

/// Returns the lines that are whole.
fn whole_lines(text: &[u8]) -> Vec<u8> {
    let mut kept = Vec::new();
    for line in text.split_inclusive(|byte| *byte == b'\n').filter(|line| line.ends_with(b"\n")) {
        // A line that Docker has appended after the zeros is whole.
        match line.rsplit(|byte| *byte == 0).next() {
            Some(rest) if rest.len() == line.len() || rest.starts_with(br#"{"log":"#) => kept.extend(rest),
            _ => {}
        }
    }
    kept
}

/// Repairs up to this many bytes at the end of a log, and returns how many of them it does not have.
fn repair_end(path: &Path, bytes_max: u64) -> io::Result<u64> {
    let file = match File::options().read(true).write(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        file => file?,
    };
    let bytes = file.metadata()?.len();
    let start = bytes.saturating_sub(bytes_max);
    let mut end = vec![0; (bytes - start) as usize];
    file.read_exact_at(&mut end, start)?;
    if end.contains(&0) || end.last().is_some_and(|last| *last != b'\n') {
        // A torn line may begin before this part. A log without a limit can be larger than the memory.
        let start = start.saturating_sub(LINE_BYTES_MAX);
        end.resize((bytes - start) as usize, 0);
        file.read_exact_at(&mut end, start)?;
        let kept = whole_lines(&end);
        let same = kept.iter().zip(&end).take_while(|(new, old)| new == old).count();
        file.write_all_at(&kept[same..], start + same as u64)?;
        file.set_len(start + kept.len() as u64)?;
    }
    Ok(bytes_max.saturating_sub(bytes))
}

/// Repairs the log of each container in Docker's directory, and the log that it has just replaced.
pub(crate) fn repair(containers: &Path) -> io::Result<()> {
    if !containers.exists() {
        return Ok(());
    }
    for container in fs::read_dir(containers)? {
        let container = container?;
        let log = container.path().join(format!("{}-json.log", container.file_name().display()));
        let left = repair_end(&log, UNWRITTEN_BYTES_MAX)?;
        repair_end(&log.with_added_extension("1"), left)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeros_and_torn_lines_go_and_whole_lines_stay() {
        let line = "{\"log\":\"a\"}\n";
        let many = line.repeat(400_000);
        for (before, after) in [
            (format!("{line}{line}"), format!("{line}{line}")),
            (format!("{line}\0\0\0"), line.to_owned()),
            (format!("{line}{{\"log"), line.to_owned()),
            (format!("{line}{{\"lo\0\0\0a\"}}\n{line}"), format!("{line}{line}")),
            (format!("{line}\0\0{line}"), format!("{line}{line}")),
            (format!("{many}{{\0\0"), many.clone()),
            ("\0".to_owned(), String::new()),
        ] {
            let containers = tempfile::tempdir().unwrap();
            fs::create_dir_all(containers.path().join("without-log")).unwrap();
            fs::create_dir_all(containers.path().join("c")).unwrap();
            let [log, rotated] = ["c/c-json.log", "c/c-json.log.1"].map(|name| containers.path().join(name));
            fs::write(&log, &before).unwrap();
            fs::write(&rotated, format!("{line}\0")).unwrap();
            repair(containers.path()).unwrap();
            assert!(
                fs::read_to_string(log).unwrap() == after,
                "{:?}",
                &before[before.len().saturating_sub(40)..]
            );
            assert_eq!(fs::read_to_string(rotated).unwrap() == line, before.len() < many.len());
        }
    }
}
