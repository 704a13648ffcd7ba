//! Parses SSH public keys in the formats of `authorized_keys` (sshd(8)) and RFC 4716.
//!
//! A damaged key would otherwise be noticed only when logging in to the new guest fails.

use std::ffi::OsStr;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use sustain_proto::human::{decode_text, is_unprintable};

use super::error::SeedError;
use super::file;

/// Maximum size of one input, and of all keys together: 300 large RSA keys.
const KEYS_BYTES_MAX: usize = 256 << 10;

/// The key types that OpenSSH and cloud-init accept, with the number of fields after the type in their encoding.
const KEY_TYPES: [(&str, usize); 7] = [
    ("ssh-ed25519", 1),
    ("ssh-rsa", 2),
    ("ecdsa-sha2-nistp256", 2),
    ("ecdsa-sha2-nistp384", 2),
    ("ecdsa-sha2-nistp521", 2),
    ("sk-ssh-ed25519@openssh.com", 2),
    ("sk-ecdsa-sha2-nistp256@openssh.com", 3),
];

/// How errors refer to a key that was given in place of a file name.
const LITERAL: &str = "the value of --ssh-key";

/// Public keys as lines of `authorized_keys`, without duplicates.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SshKeys(Vec<String>);

impl SshKeys {
    /// Adds the value of `--ssh-key`: the path of a file with keys, or a key itself.
    ///
    /// # Errors
    /// If the file is unreadable, or as for [`add_text`](Self::add_text).
    pub fn add_argument(&mut self, argument: &OsStr) -> Result<(), SeedError> {
        let (path, text) = (Path::new(argument), argument.to_string_lossy());
        if !path.exists() && looks_like_key(&text) {
            return self.add_text(argument.as_encoded_bytes(), LITERAL);
        }
        self.add_text(&file::read(path, &text, KEYS_BYTES_MAX)?, &text)
    }

    /// Adds the keys in a text, skipping blank lines and comments. `origin` names the input in errors.
    ///
    /// # Errors
    /// If the text has no key, a private key, or a line that is not a public key. Nothing is added then.
    pub fn add_text(&mut self, bytes: &[u8], origin: &str) -> Result<(), SeedError> {
        let origin = || origin.to_owned();
        if bytes.len() + self.0.iter().map(String::len).sum::<usize>() > KEYS_BYTES_MAX {
            return Err(SeedError::TooLarge { origin: origin(), bytes_max: KEYS_BYTES_MAX });
        }
        let text = decode_text(bytes).map_err(|source| SeedError::NotText { origin: origin(), source })?;
        if is_private(&text) {
            return Err(SeedError::PrivateKey { origin: origin() });
        }
        let keys = parse(&text).map_err(|(line, reason)| SeedError::InvalidKey {
            origin: origin(),
            line,
            reason,
        })?;
        if keys.is_empty() {
            return Err(SeedError::NoKey { origin: origin() });
        }
        for key in keys {
            if !self.0.contains(&key) {
                self.0.push(key);
            }
        }
        Ok(())
    }

    /// The keys, one line each.
    #[must_use]
    pub fn lines(&self) -> &[String] {
        &self.0
    }
}

fn is_private(text: &str) -> bool {
    // The last marker is the Base64 of `openssh-key-v1`, for a key that was copied without its first line.
    ["PRIVATE KEY--", "PRIVATE KEY --", "PuTTY-User-Key-File", "b3BlbnNzaC1rZXktdjE"]
        .iter()
        .any(|marker| text.contains(marker))
}

/// Whether text is key material, which must not be echoed as the name of a missing file.
fn looks_like_key(text: &str) -> bool {
    is_private(text)
        || text.contains('\n')
        || text.split_whitespace().any(|word| word.starts_with("AAAA") || is_type(word))
}

fn is_type(word: &str) -> bool {
    KEY_TYPES.iter().any(|(name, _)| *name == word)
}

/// Returns the keys, or the number of the first bad line and its fault.
fn parse(text: &str) -> Result<Vec<String>, (usize, &'static str)> {
    let mut keys = Vec::new();
    // Concatenated files have a byte order mark on later lines too.
    let mut lines = (1..).zip(text.lines().map(|line| line.trim_start_matches('\u{feff}').trim()));
    while let Some((number, line)) = lines.next() {
        let key = match line {
            "---- BEGIN SSH2 PUBLIC KEY ----" => from_block(&mut lines.by_ref().map(|(_, line)| line)),
            _ if line.is_empty() || line.starts_with('#') => continue,
            _ => from_line(line),
        };
        keys.push(key.map_err(|reason| (number, reason))?);
    }
    Ok(keys)
}

/// Checks a line of the form `[OPTIONS] TYPE BASE64 [COMMENT]`.
fn from_line(line: &str) -> Result<String, &'static str> {
    if line.contains(|character| character != '\t' && is_unprintable(character)) {
        return Err("it contains a control character");
    }
    let (options, rest) = match line.split_whitespace().next() {
        Some(first) if is_type(first) => ("", line),
        Some("ssh-dss") => return Err("OpenSSH no longer accepts DSA keys"),
        Some(first) if first.ends_with("-cert-v01@openssh.com") => return Err("it is a certificate"),
        _ => line.split_at(options_bytes(line)),
    };
    let mut words = rest.split_whitespace();
    let name = words.next().filter(|word| is_type(word)).ok_or("it has no known key type")?;
    if options.contains('.') && !options.contains('=') {
        return Err("it starts with a host name, as in known_hosts");
    }
    let encoded = words.next().ok_or("the key is missing after its type; quote a key that has spaces")?;
    if type_of(encoded)? != name {
        return Err("the key does not match its type");
    }
    let words = [options, name, encoded].into_iter().filter(|word| !word.is_empty()).chain(words);
    Ok(words.collect::<Vec<_>>().join(" "))
}

/// The length of the options, which end at the first space outside double quotes.
fn options_bytes(line: &str) -> usize {
    let (mut is_quoted, mut previous) = (false, ' ');
    let end = line.find(|character: char| {
        is_quoted ^= character == '"' && previous != '\\';
        previous = character;
        !is_quoted && character.is_whitespace()
    });
    end.unwrap_or(line.len())
}

/// Converts the rest of an RFC 4716 block, which PuTTY exports.
fn from_block(lines: &mut dyn Iterator<Item = &str>) -> Result<String, &'static str> {
    let (mut encoded, mut is_continued) = (String::new(), false);
    for line in lines {
        if line == "---- END SSH2 PUBLIC KEY ----" {
            return Ok(format!("{} {encoded}", type_of(&encoded)?));
        }
        if is_continued || line.contains(':') {
            is_continued = line.ends_with('\\');
        } else {
            encoded.push_str(line);
        }
    }
    Err("its END line is missing")
}

/// Checks that a key consists of its type and that type's fields, each with a length (RFC 4253, section 6.6).
fn type_of(encoded: &str) -> Result<&'static str, &'static str> {
    const DAMAGED: &str = "the key is truncated or damaged; it must be on one line";
    let blob = STANDARD.decode(encoded).map_err(|_| DAMAGED)?;
    let (mut rest, mut fields) = (&blob[..], Vec::new());
    while !rest.is_empty() {
        let (length, after) = rest.split_first_chunk().ok_or(DAMAGED)?;
        let (field, after) = after.split_at_checked(u32::from_be_bytes(*length) as usize).ok_or(DAMAGED)?;
        fields.push(field);
        rest = after;
    }
    let known = KEY_TYPES.iter().find(|(name, _)| fields.first() == Some(&name.as_bytes()));
    let (name, count) = known.ok_or("it has no known key type")?;
    if fields.len() == count + 1 { Ok(name) } else { Err(DAMAGED) }
}
