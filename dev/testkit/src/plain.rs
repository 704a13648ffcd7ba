//! Gives the services in the tests' configuration files the plainest settings, unless a test asks for others.
//!
//! Such a service is asynchronous, hides its clients' addresses, retains nothing, takes a snapshot in every interval
//! and lets a minority take over. Most tests of snapshots, elections and branches need that.

use std::path::Path;
use std::{fs, io};

const HEADER: &str = "[[services]]";

/// The keys that a service gets if its table lacks them.
const KEYS: [(&str, &str); 3] =
    [("defaults", "0.4"), ("durability", "async"), ("client-addresses", "hidden")];

/// Adds the keys to each service in a configuration file.
pub(crate) fn make_plain(config: &Path) -> io::Result<()> {
    // A released program cannot read all of the keys, and has these defaults itself.
    if std::env::var_os("SUSTAIN_OLD_SNAPCTL").is_some() {
        return Ok(());
    }
    // The node reports a file that it cannot read.
    let Ok(text) = fs::read_to_string(config) else { return Ok(()) };
    let mut parts = text.split(HEADER);
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for table in parts {
        plain.push_str(HEADER);
        for (key, value) in KEYS {
            if !table.lines().any(|line| line.split('=').next().is_some_and(|it| it.trim() == key)) {
                plain.push_str(&format!("\n{key} = \"{value}\""));
            }
        }
        plain.push_str(table);
    }
    if plain == text { Ok(()) } else { fs::write(config, plain) }
}
