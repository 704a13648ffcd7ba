//! Builds the seed of cloud-init's NoCloud data source: a FAT file system labelled `CIDATA` with the files
//! `meta-data` and `user-data`.
//!
//! SSH keys go into the meta-data, as on a public cloud. cloud-init adds them to those in the user-data and installs
//! them for the image's default user, so the user-data is never parsed or merged here. FreeBSD's nuageinit reads
//! keys only from the user-data, so the default user-data lists them too.

mod error;
mod file;
mod ssh_keys;
#[cfg(test)]
mod tests;
mod user_data;

use std::io::{self, Cursor, Write};

use fatfs::{FileSystem, FormatVolumeOptions, FsOptions};
use sustain_proto::human::escaped_json;

pub use self::error::SeedError;
pub use self::ssh_keys::SshKeys;
pub use self::user_data::UserData;

/// Room for the file system's own structures.
const OVERHEAD_BYTES: usize = 256 << 10;

/// The size of a seed is a multiple of this.
const ALIGNMENT_BYTES: usize = 64 << 10;

/// Maximum length of a label in a host name (RFC 1123).
const HOST_NAME_BYTES_MAX: usize = 63;

/// Characters that YAML forbids, besides control characters.
const NOT_IN_YAML: [char; 2] = ['\u{fffe}', '\u{ffff}'];

/// Builds a seed image. The same arguments give the same bytes.
///
/// cloud-init repeats its first-boot setup, including new SSH host keys, whenever `instance_id` changes. Characters
/// that a host name cannot contain become hyphens.
///
/// # Errors
/// If the file system cannot be built.
pub fn seed(
    host_name: &str,
    instance_id: &str,
    keys: &SshKeys,
    user_data: Option<&UserData>,
) -> Result<Vec<u8>, SeedError> {
    // JSON is YAML, and keeps a name such as `no` or `123` a string.
    let meta_data = serde_json::json!({
        "instance-id": instance_id,
        "local-hostname": valid_host_name(host_name),
        "public-keys": keys.lines(),
    });
    // YAML does not allow control characters, even in strings.
    let meta_data = escaped_json(&format!("{meta_data:#}\n")).replace(NOT_IN_YAML, "?");
    let default = default_user_data(keys);
    let user_data = user_data.map_or(default.as_bytes(), UserData::bytes);
    file_system(&[("meta-data", meta_data.as_bytes()), ("user-data", user_data)]).map_err(SeedError::Build)
}

fn default_user_data(keys: &SshKeys) -> String {
    if keys.lines().is_empty() {
        return "#cloud-config\n{}\n".to_owned();
    }
    let mut text = "#cloud-config\nssh_authorized_keys:\n".to_owned();
    for key in keys.lines() {
        // The YAML parser of nuageinit knows no escapes, so each key gets the kind of quotes that it does not contain.
        let quoted = if key.contains('\'') { serde_json::json!(key).to_string() } else { format!("'{key}'") };
        text += &format!("  - {quoted}\n");
    }
    text.replace(NOT_IN_YAML, "?")
}

fn valid_host_name(name: &str) -> String {
    let valid = |character: char| if character.is_ascii_alphanumeric() { character } else { '-' };
    let label: String = name.chars().map(valid).take(HOST_NAME_BYTES_MAX).collect();
    Some(label.trim_matches('-')).filter(|label| !label.is_empty()).unwrap_or("guest").to_owned()
}

fn file_system(files: &[(&str, &[u8])]) -> io::Result<Vec<u8>> {
    let content_bytes: usize = files.iter().map(|(_, content)| content.len()).sum();
    let mut image = vec![0; (content_bytes + OVERHEAD_BYTES).next_multiple_of(ALIGNMENT_BYTES)];
    let format = FormatVolumeOptions::new().volume_label(*b"CIDATA     ");
    fatfs::format_volume(Cursor::new(&mut image[..]), format)?;
    let volume = FileSystem::new(Cursor::new(&mut image[..]), FsOptions::new())?;
    for (name, content) in files {
        let mut file = volume.root_dir().create_file(name)?;
        file.write_all(content)?;
        file.flush()?;
    }
    volume.unmount()?;
    Ok(image)
}
