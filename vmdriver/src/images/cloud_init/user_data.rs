//! Checks and normalizes cloud-init user-data.
//!
//! cloud-init chooses a handler by the first line, and only logs a warning in the guest if it finds none. A byte order
//! mark hides that line, and a CR after `#!/bin/sh` becomes part of the interpreter's name.

use std::fmt;
use std::path::Path;

use sustain_proto::human::decode_text;

use super::error::SeedError;
use super::file;
use crate::disk::image::kind::FileKind;

/// Maximum size of user-data. Public clouds allow 16 to 256 KiB.
const USER_DATA_BYTES_MAX: usize = 4 << 20;

/// Prefixes of the first lines that cloud-init knows, from `cloudinit/handlers/__init__.py`.
const FIRST_LINES: [&str; 6] =
    ["#cloud-config", "#!", "#include", "#cloud-boothook", "#part-handler", "## template: jinja"];

/// cloud-init looks for a MIME header within this many bytes.
const MIME_HEADER_BYTES_MAX: usize = 4_096;

/// User-data in a format that cloud-init knows.
#[derive(Clone, PartialEq, Eq)]
pub struct UserData(Vec<u8>);

impl UserData {
    /// Reads a file.
    ///
    /// # Errors
    /// If it is unreadable, or as for [`parse`](Self::parse).
    pub fn read(path: &Path) -> Result<Self, SeedError> {
        let origin = path.display().to_string();
        Self::parse(&file::read(path, &origin, USER_DATA_BYTES_MAX)?, &origin)
    }

    /// Converts text to UTF-8 with LF line endings and no byte order mark. Data compressed with gzip is kept as it
    /// is. `origin` names the input in errors.
    ///
    /// # Errors
    /// If the input is too large or not text, or if cloud-init would not recognize it.
    pub fn parse(bytes: &[u8], origin: &str) -> Result<Self, SeedError> {
        let origin = origin.to_owned();
        if bytes.len() > USER_DATA_BYTES_MAX {
            return Err(SeedError::TooLarge { origin, bytes_max: USER_DATA_BYTES_MAX });
        }
        if FileKind::of_head(bytes) == FileKind::Gzip {
            return Ok(Self(bytes.to_vec()));
        }
        let text = match decode_text(bytes) {
            Ok(text) => text,
            Err(source) => return Err(SeedError::NotText { origin, source }),
        };
        // The kernel finds `#!` only at the start of a script.
        let text = text.trim_start();
        // YAML formatters put a document marker first. It means the same after the comment.
        let reordered =
            text.strip_prefix("---\n#cloud-config\n").map(|rest| format!("#cloud-config\n---\n{rest}"));
        let text = reordered.as_deref().unwrap_or(text);
        if let Some(reason) = reason_to_ignore(text) {
            return Err(SeedError::Ignored { origin, reason });
        }
        let ending = if text.ends_with('\n') { "" } else { "\n" };
        Ok(Self(format!("{text}{ending}").into_bytes()))
    }

    /// The content as the guest receives it.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

fn reason_to_ignore(text: &str) -> Option<String> {
    let start = text.get(..MIME_HEADER_BYTES_MAX).unwrap_or(text).to_ascii_lowercase();
    if text.is_empty() {
        return Some("it is empty".to_owned());
    }
    if let Some(index) = text.lines().position(has_false_space).filter(|_| start.starts_with("#cloud-config"))
    {
        return Some(format!("line {} has a no-break space (U+00A0) where YAML needs a space", index + 1));
    }
    let is_known = FIRST_LINES.iter().any(|line| start.starts_with(line)) || start.contains("mime-version:");
    (!is_known).then(|| "its first line must be `#cloud-config`, or `#!` and an interpreter".to_owned())
}

/// Whether a line is indented, or its key or dash is followed, by a no-break space, as in text copied from a web page.
fn has_false_space(line: &str) -> bool {
    let Some((before, _)) = line.trim_start_matches([' ', '-']).split_once('\u{a0}') else { return false };
    let is_key = |key: &str| key.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
    before.is_empty() || before.strip_suffix(':').is_some_and(is_key)
}

/// User-data often contains passwords.
impl fmt::Debug for UserData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "UserData({} bytes)", self.0.len())
    }
}
