//! User-supplied disk images. An image is inspected on every use; raw images are used in place, and qcow2 images are
//! converted once.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::inspect::{ImageFormat, confinement_for, inspect_open, on_stdin, open_image};
use crate::error::{DiskError, ExitReport};
use crate::limits::{CONVERT_SILENCE_MAX, CONVERT_TIMEOUT};
use crate::stamp::Stamp;
use crate::sys::confinement::Right;
use crate::sys::process::{Launch, Process};

/// File extensions of complete and partial conversions.
const CONVERTED: [&str; 2] = ["raw", "part"];

/// How often a running conversion checks for cancellation and free space.
pub(crate) const WATCH_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the path of the image in raw format: the image itself, or a copy in `cache` that `qemu-img` creates on
/// first use. A different inode, size or modification time invalidates the copy. The cache holds one image; other
/// conversions are removed. `progress` receives a percentage.
///
/// # Errors
/// If the image is unreadable or rejected (see [`crate::inspect_image`]), or if `qemu-img` is missing, fails or
/// hangs.
pub fn raw_image(image: &Path, cache: &Path, progress: &mut dyn FnMut(f64)) -> Result<PathBuf, DiskError> {
    let failed = |source| DiskError::Image { path: image.to_owned(), source };
    let file = open_image(image)?;
    let before = file.metadata().map_err(failed)?;
    if inspect_open(&file, image)?.format == ImageFormat::Raw {
        return Ok(image.to_owned());
    }
    let stamp = Stamp::of(&before);
    let raw = cache.join(cached_name(&fs::canonicalize(image).map_err(failed)?, stamp));
    remove_others(cache, &raw).map_err(failed)?;
    if !raw.exists() {
        let part = raw.with_extension("part");
        // A file with the final name is always complete.
        fs::create_dir_all(cache).map_err(failed)?;
        let mut watch = |percent: Option<f64>| {
            percent.into_iter().for_each(&mut *progress);
            Ok(())
        };
        let converted = convert(&file, "qcow2", &part, &mut watch).and_then(|()| {
            // Anything written since the inspection is unchecked.
            if Stamp::of(&file.metadata()?) == stamp {
                fs::rename(&part, &raw)
            } else {
                Err(io::Error::other("it was changed during the conversion"))
            }
        });
        if converted.is_err() {
            let _ = fs::remove_file(&part);
        }
        converted.map_err(failed)?;
    }
    Ok(raw)
}

/// A file name unique to this version of the image.
fn cached_name(image: &Path, stamp: Stamp) -> String {
    let text = [image.as_os_str().as_bytes(), b"\0", stamp.text().as_bytes()].concat();
    format!("{}.raw", blake3::hash(&text).to_hex())
}

/// Removes all conversions but this one.
fn remove_others(cache: &Path, wanted: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(cache) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let path = entry?.path();
        let is_ours = CONVERTED.iter().any(|it| path.extension().is_some_and(|extension| extension == *it));
        if is_ours && path != wanted {
            fs::remove_file(&path)?;
        }
    }
    Ok(())
}

/// Called at least every [`WATCH_INTERVAL`], with the percentage done if it is new. An error stops the program.
pub(crate) type Watch<'a> = dyn FnMut(Option<f64>) -> io::Result<()> + 'a;

/// Writes the disk in an image whose header has been checked to a sparse raw file, and syncs it.
pub(crate) fn convert(image: &File, driver: &str, raw: &Path, watch: &mut Watch<'_>) -> io::Result<()> {
    let mut command_line = ["qemu-img", "convert", "-p", "-O", "raw"].map(OsString::from).to_vec();
    // A relative path could be taken for an option or a protocol.
    command_line.extend([on_stdin(driver), std::path::absolute(raw)?.into()]);
    File::create(raw)?;
    let report = run_watched(command_line, image, Some(raw), watch)?;
    if report.code != Some(0) {
        return Err(io::Error::other(format!("qemu-img convert: {report}")));
    }
    File::open(raw)?.sync_all()
}

/// Runs `qemu-img` on an image until it exits, hangs or is stopped by `watch`. It can write only to `output`.
pub(crate) fn run_watched(
    command_line: Vec<OsString>,
    image: &File,
    output: Option<&Path>,
    watch: &mut Watch<'_>,
) -> io::Result<ExitReport> {
    let (ours, theirs) = UnixStream::pair()?;
    let stdin = image.try_clone()?.into();
    let mut confinement = confinement_for(image);
    if let Some(output) = output {
        confinement.allow(output, Right::Write);
    }
    let launch = Launch { command_line, stdin, stdout: theirs.into(), console: None };
    let process = Process::start_confined(launch, confinement)?;
    // On an error, dropping the handle kills the process.
    report(&ours, watch, Instant::now() + CONVERT_TIMEOUT, CONVERT_SILENCE_MAX)?;
    process.wait(CONVERT_SILENCE_MAX).ok_or_else(timed_out)
}

fn timed_out() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "qemu-img timed out")
}

/// Forwards qemu-img's progress lines, such as `    (12.34/100%)`, until end of file.
///
/// # Errors
/// If the deadline passes, or there is no output for `silence_max`.
fn report(
    mut output: &UnixStream,
    watch: &mut Watch<'_>,
    deadline: Instant,
    silence_max: Duration,
) -> io::Result<()> {
    let mut buffer = [0; 256];
    let mut heard = Instant::now();
    output.set_read_timeout(Some(WATCH_INTERVAL))?;
    while Instant::now() < deadline && heard.elapsed() < silence_max {
        match output.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(bytes) => {
                heard = Instant::now();
                let text = String::from_utf8_lossy(&buffer[..bytes]);
                let last = text.rsplit_once("/100%");
                watch(last.and_then(|(before, _)| before.rsplit_once('(')?.1.parse().ok()))?;
            }
            Err(error) if matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock) => {
                watch(None)?;
            }
            Err(error) => return Err(error),
        }
    }
    Err(timed_out())
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    /// Regression: the deadline was checked only after output, so a hung `qemu-img` blocked the VM's thread forever.
    #[test]
    fn a_silent_conversion_times_out() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        theirs.write_all(b"    (12.50/100%)\r").unwrap();
        let mut reported = 0.0;
        let far = Instant::now() + Duration::from_secs(600);
        let mut watch = |percent: Option<f64>| {
            reported = percent.unwrap_or(reported);
            Ok(())
        };
        let silent = report(&ours, &mut watch, far, Duration::from_millis(500));
        assert!((reported - 12.5_f64).abs() < 0.01 && silent.is_err(), "{reported} {silent:?}");
        // The deadline also applies while output continues.
        theirs.write_all(b"    (13.00/100%)\r").unwrap();
        assert!(report(&ours, &mut |_| Ok(()), Instant::now(), Duration::from_secs(600)).is_err());
        drop(theirs);
        report(&ours, &mut |_| Ok(()), far, Duration::from_secs(600)).unwrap();
    }
}
