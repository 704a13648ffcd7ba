//! Logic: the volumes that stay on an NFS or CIFS server. Their options can have passwords, and enter no message.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::Value;

use super::{Translator, escaped, unescaped};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Protocol {
    Nfs,
    Cifs,
}

#[derive(Debug, Clone, Serialize)]
pub(crate) struct Share {
    pub(crate) protocol: Protocol,
    pub(crate) server: String,
    pub(crate) port: u16,
    /// The export, or the share with its directory.
    pub(crate) path: String,
    /// The services that mount it.
    pub(crate) users: BTreeSet<String>,
}

/// The options of a mount, which commas separate.
struct Options(String);

impl Options {
    fn value(&self, names: &[&str]) -> Option<&str> {
        let mut pairs = self.0.split(',').map(|option| option.split_once('=').unwrap_or((option, "")));
        pairs.rfind(|(name, _)| names.contains(name)).map(|(_, value)| value)
    }

    /// Adds an option at the front, unless one with any of these names exists.
    fn add_default(&mut self, names: &[&str], option: &str) {
        if self.value(names).is_none() {
            self.0 = format!("{option},{}", self.0).trim_end_matches(',').to_owned();
        }
    }
}

/// Splits a device into its server, which may be empty, and its path.
fn split_device(protocol: Protocol, device: &str) -> Option<(&str, &str)> {
    let (server, path) = match protocol {
        Protocol::Nfs => device.split_once(":/")?,
        Protocol::Cifs => {
            device.strip_prefix("//").or(device.strip_prefix(r"\\"))?.split_once(['/', '\\'])?
        }
    };
    Some((server.trim_matches(['[', ']']), path))
}

/// The protocol that the `driver_opts` of a volume name, if that is a share.
pub(super) fn protocol(driver: &Value) -> Option<Protocol> {
    match driver["type"].as_str()? {
        "nfs" | "nfs4" => Some(Protocol::Nfs),
        "cifs" | "smb3" => Some(Protocol::Cifs),
        _ => None,
    }
}

impl Translator<'_> {
    /// Adapts the `driver_opts` of a volume. Returns false if it is no share.
    pub(super) fn share(&mut self, key: &str, driver: &mut Value) -> bool {
        let kind = unescaped(&driver["type"]);
        let Some(protocol) = protocol(driver) else { return false };
        let device = unescaped(&driver["device"]);
        let mut options = Options(unescaped(&driver["o"]));
        let (named, path) = split_device(protocol, &device).unwrap_or_default();
        let server = options.value(&["addr", "ip"]).unwrap_or(named).trim_matches(['[', ']']).to_owned();
        let is_plain = server.chars().all(|it| it.is_ascii_alphanumeric() || "._:-".contains(it));
        if server.is_empty()
            || server.starts_with('-')
            || !is_plain
            || split_device(protocol, &device).is_none()
        {
            self.refuse(
                "it needs a server and a path, as in `device: nas:/photos` or `device: //nas/photos`",
            );
            return true;
        }
        if path.contains(',') && path.contains('=') {
            self.refuse("its `device` has options, which belong in `o`");
            return true;
        }
        let port = options.value(&["port"]).and_then(|port| port.parse().ok()).filter(|port| *port > 0);
        if protocol == Protocol::Nfs {
            self.adapt_nfs(&kind, &server, &mut options);
        }
        // Docker looks names up only for these two types.
        driver["type"] = if protocol == Protocol::Nfs { "nfs" } else { "cifs" }.into();
        driver["o"] = escaped(&options.0);
        let port = port.unwrap_or(if protocol == Protocol::Nfs { 2_049 } else { 445 });
        let share = Share { protocol, server, port, path: format!("/{path}"), users: BTreeSet::new() };
        self.result.shares.insert(key.to_owned(), share);
        true
    }

    fn adapt_nfs(&mut self, kind: &str, server: &str, options: &mut Options) {
        const VERSION: [&str; 6] = ["vers", "nfsvers", "v4", "v4.0", "v4.1", "v4.2"];
        options.add_default(&["addr"], &format!("addr={server}"));
        if kind == "nfs4" {
            options.add_default(&VERSION, "vers=4");
        }
        if options.value(&VERSION).is_some_and(|version| !version.starts_with(['2', '3'])) {
            return;
        }
        // Locks need a daemon that the server calls, and an update lets only TCP pass.
        if options.value(&["nolock"]).is_none() {
            self.warn("with NFS 3, other machines do not see its locks; `nfsvers=4` shares them");
        }
        options.add_default(&["nolock"], "nolock");
        options.add_default(&["mountproto"], "mountproto=tcp");
    }
}
