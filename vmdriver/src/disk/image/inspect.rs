//! Inspects an untrusted disk image.
//!
//! A qcow2 image can refer to other host files, which its guest could then read. The header is therefore checked
//! before any other program opens the image, and any such reference is rejected. Only then does `qemu-img` run, with
//! an explicit format and limits on memory and time.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};

use super::header;
use super::kind::{FileKind, HEAD_BYTES, read_up_to};
use crate::error::ImageError;
use crate::limits;
use crate::sys::confinement::Confinement;
use crate::sys::process::run_with_input;
use crate::sys::tool::tool_confinement;

/// The format of a disk image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ImageFormat {
    /// A plain copy of the disk's bytes.
    Raw,
    /// QEMU's copy-on-write format.
    Qcow2,
}

impl ImageFormat {
    /// Its name for `qemu-img`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Qcow2 => "qcow2",
        }
    }
}

/// The properties of a disk image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ImageInfo {
    /// Its format.
    pub format: ImageFormat,
    /// The disk size that the guest sees.
    pub virtual_bytes: u64,
    /// The space that the file occupies on the host.
    pub allocated_bytes: u64,
}

/// The image argument for `qemu-img`: standard input, so that the path is not resolved again, with a fixed driver, and
/// with no backing file whatever the header says.
pub(crate) fn on_stdin(driver: &str) -> OsString {
    let file = r#"{"driver":"file","filename":"/proc/self/fd/0"}"#;
    format!(r#"json:{{"driver":"{driver}","backing":null,"file":{file}}}"#).into()
}

/// The confinement of a `qemu-img` that reads this image as its standard input.
pub(super) fn confinement_for(image: &File) -> Confinement {
    let mut confinement = tool_confinement("qemu-img");
    confinement.allow_reopening(image);
    confinement
}

/// Inspects an image.
///
/// # Errors
/// If it is unreadable, has an unsupported format, or refers to other files.
pub fn inspect_image(path: &Path) -> Result<ImageInfo, ImageError> {
    let file = open_image(path)?;
    inspect_open(&file, path)
}

/// Opens an image for reading.
pub(crate) fn open_image(path: &Path) -> Result<File, ImageError> {
    // Do not block on a FIFO that has no writer.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let opened = rustix::fs::open(path, flags, Mode::empty());
    opened.map(File::from).map_err(|error| ImageError::Read { path: path.to_owned(), source: error.into() })
}

/// Inspects an open image, so that the caller uses the file that was checked. The path is only for messages.
pub(crate) fn inspect_open(file: &File, path: &Path) -> Result<ImageInfo, ImageError> {
    let failed = |source| ImageError::Read { path: path.to_owned(), source };
    let metadata = file.metadata().map_err(failed)?;
    if !metadata.is_file() {
        return Err(failed(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file")));
    }
    let head = read_up_to(file, 0, HEAD_BYTES).map_err(failed)?;
    let allocated_bytes = metadata.blocks().saturating_mul(512);
    let format = check_header(&head, path)?;
    let virtual_bytes = match format {
        ImageFormat::Raw => metadata.len(),
        ImageFormat::Qcow2 => virtual_bytes(file, "qcow2", path)?,
    };
    if virtual_bytes == 0 || virtual_bytes % 512 != 0 {
        return Err(ImageError::Size { path: path.to_owned(), bytes: virtual_bytes });
    }
    Ok(ImageInfo { format, virtual_bytes, allocated_bytes })
}

/// Detects the format, and rejects unsafe headers and files that would be mistaken for raw images.
pub(crate) fn check_header(head: &[u8], path: &Path) -> Result<ImageFormat, ImageError> {
    match FileKind::of_head(head) {
        FileKind::Raw => Ok(ImageFormat::Raw),
        FileKind::Qcow2 => header::check_standalone(FileKind::Qcow2, head, path).map(|()| ImageFormat::Qcow2),
        kind => {
            Err(ImageError::Format { path: path.to_owned(), format: kind.driver().unwrap_or(kind.name()) })
        }
    }
}

/// The relevant fields of `qemu-img info`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Answer {
    virtual_size: u64,
    #[serde(default)]
    backing_filename: Option<String>,
    #[serde(default)]
    encrypted: bool,
}

/// The command line of `qemu-img` with limits on its memory and processor time.
pub(crate) fn limited_qemu_img(timeout: Duration, arguments: &[&str], driver: &str) -> Vec<OsString> {
    let mut line: Vec<OsString> = vec!["prlimit".into()];
    line.push(format!("--as={}", limits::IMAGE_INFO_BYTES_MAX).into());
    line.push(format!("--cpu={}", timeout.as_secs()).into());
    line.push("qemu-img".into());
    line.extend(arguments.iter().map(OsString::from));
    line.push(on_stdin(driver));
    line
}

/// Asks `qemu-img` for the size of the disk in an image whose header has been checked.
pub(crate) fn virtual_bytes(file: &File, driver: &str, path: &Path) -> Result<u64, ImageError> {
    let failed = |source| ImageError::Info { path: path.to_owned(), source };
    let line =
        limited_qemu_img(limits::IMAGE_INFO_TIMEOUT, &["info", "--force-share", "--output=json"], driver);
    let input = file.try_clone().map_err(failed)?;
    let output = run_with_input(&line, input, Some(confinement_for(file)), limits::IMAGE_INFO_TIMEOUT)
        .map_err(failed)?;
    let answer: Answer = serde_json::from_str(&output).map_err(|error| failed(io::Error::other(error)))?;
    if answer.backing_filename.is_some() {
        return Err(ImageError::Reference { path: path.to_owned(), what: "backing file" });
    }
    if answer.encrypted {
        return Err(ImageError::Encrypted { path: path.to_owned() });
    }
    Ok(answer.virtual_size)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use super::*;

    fn qemu_img(arguments: &[&str]) {
        assert!(
            Command::new("qemu-img")
                .args(arguments)
                .stdout(std::process::Stdio::null())
                .status()
                .unwrap()
                .success()
        );
    }

    #[test]
    fn format_and_size_of_valid_images_are_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
        qemu_img(&["create", "-q", "-f", "qcow2", &path("a.qcow2"), "64M"]);
        let found = inspect_image(Path::new(&path("a.qcow2"))).unwrap();
        assert_eq!((found.format, found.virtual_bytes), (ImageFormat::Qcow2, 64 << 20));
        assert!(found.allocated_bytes < 1 << 20);
        // The comma and colon must not be parsed as an option or a protocol.
        File::create(path("nbd:a,b=c.raw")).unwrap().set_len(3 << 20).unwrap();
        let found = inspect_image(Path::new(&path("nbd:a,b=c.raw"))).unwrap();
        assert_eq!((found.format, found.virtual_bytes), (ImageFormat::Raw, 3 << 20));
        fs::rename(path("a.qcow2"), path("nbd:a,b=c.raw")).unwrap();
        inspect_image(Path::new(&path("nbd:a,b=c.raw"))).unwrap();
    }

    #[test]
    fn references_to_other_files_are_rejected_before_they_are_opened() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
        qemu_img(&["create", "-q", "-f", "raw", &path("base"), "1M"]);
        qemu_img(&["create", "-q", "-f", "qcow2", "-b", &path("base"), "-F", "raw", &path("backed")]);
        // Opening the backing file would now fail, so the expected error cannot come from qemu-img.
        fs::remove_file(path("base")).unwrap();
        let error = inspect_image(Path::new(&path("backed"))).unwrap_err();
        assert!(matches!(error, ImageError::Reference { what: "backing file", .. }), "{error}");
        let option = format!("data_file={}", path("data"));
        qemu_img(&["create", "-q", "-f", "qcow2", "-o", &option, &path("split"), "1M"]);
        let error = inspect_image(Path::new(&path("split"))).unwrap_err();
        assert!(matches!(error, ImageError::Reference { what: "data file", .. }), "{error}");
    }

    #[test]
    fn invalid_images_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("image");
        let refusal = |bytes: &[u8]| {
            fs::write(&path, bytes).unwrap();
            inspect_image(&path).unwrap_err().to_string()
        };
        assert!(refusal(b"").contains("has 0 bytes"));
        assert!(refusal(b"hello").contains("has 5 bytes"));
        assert!(refusal(b"KDMV and so on").contains("format vmdk"));
        assert!(refusal(&[&b"\x1f\x8b\x08"[..], &[0; 509]].concat()).contains("format gzip"));
        assert!(refusal(b"QFI\xfb").contains("unknown version"));
        assert!(refusal(b"QFI\xfb\0\0\0\x03").contains("qemu-img"));
        assert!(inspect_image(dir.path()).is_err());
        assert!(
            inspect_image(Path::new("/nowhere/image")).unwrap_err().to_string().contains("/nowhere/image")
        );
        // A valid header whose lengths would exhaust memory.
        let mut header = b"QFI\xfb\0\0\0\x02".to_vec();
        header.resize(20, 0);
        header.extend([0, 0, 0, 21]);
        header.extend([0x7f; 80]);
        header[32..36].fill(0);
        assert!(refusal(&header).contains("qemu-img"));
    }
}
