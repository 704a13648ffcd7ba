//! The DNS zone that a node serves, and its static records.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::limits::{DNS_NAME_RECORDS_BYTES_MAX, DNS_RECORDS_MAX};

/// The longest name and label in text form (RFC 1035, section 2.3.4).
const NAME_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;

/// What a record takes in a message besides its text or host, at most.
const RECORD_OVERHEAD_BYTES: usize = 48;

/// The table `dns`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct DnsConfig {
    /// The address to listen on, for UDP and TCP.
    pub listen: SocketAddr,
    /// The zone, which contains a name for each service and node.
    pub zone: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) mx: Vec<MxRecord>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) txt: Vec<TxtRecord>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MxRecord {
    /// Relative to the zone; `@` is the zone itself.
    pub(crate) name: String,
    pub(crate) preference: u16,
    /// A single label within the zone, a complete name, or `.` for a null MX (RFC 7505).
    pub(crate) host: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TxtRecord {
    /// As [`MxRecord::name`].
    pub(crate) name: String,
    pub(crate) text: String,
}

fn is_name(text: &str) -> bool {
    let is_label = |label: &str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    text.len() <= NAME_BYTES_MAX && text.split('.').all(is_label)
}

impl DnsConfig {
    /// The complete form of a name that is relative to the zone, without a final dot.
    pub(crate) fn within(&self, name: &str) -> String {
        let zone = self.zone.trim_matches('.');
        if name == "@" { zone.to_owned() } else { format!("{name}.{zone}") }
    }

    /// The complete form of [`MxRecord::host`], without a final dot.
    pub(crate) fn host(&self, host: &str) -> String {
        if host.contains('.') { host.strip_suffix('.').unwrap_or(host).to_owned() } else { self.within(host) }
    }

    /// Checks the zone and its records.
    pub(super) fn check(&self) -> Result<(), String> {
        let zone = self.within("@").to_ascii_lowercase();
        if !is_name(&zone) {
            return Err(format!("`dns`: zone `{}` is not a domain name", self.zone));
        }
        for MxRecord { host, .. } in &self.mx {
            if (host != "." && !is_name(&self.host(host))) || host.parse::<std::net::IpAddr>().is_ok() {
                return Err(format!("`dns.mx`: host `{host}` is not a host name"));
            }
        }
        let mx = self.mx.iter().map(|mx| (&mx.name, self.host(&mx.host).len()));
        let all: Vec<_> = mx.chain(self.txt.iter().map(|txt| (&txt.name, txt.text.len()))).collect();
        if all.len() > DNS_RECORDS_MAX {
            return Err(format!("`dns` has {} records; at most {DNS_RECORDS_MAX} are allowed", all.len()));
        }
        for (name, _) in &all {
            let repeats_zone = format!(".{name}").to_ascii_lowercase().ends_with(&format!(".{zone}"));
            if repeats_zone || !is_name(&self.within(name)) {
                return Err(format!(
                    "`dns`: `{name}` is not a name relative to the zone, such as `_dmarc`, or `@` for the zone itself"
                ));
            }
            let same = all.iter().filter(|(other, _)| other.eq_ignore_ascii_case(name));
            if same.map(|(_, bytes)| bytes + RECORD_OVERHEAD_BYTES).sum::<usize>()
                > DNS_NAME_RECORDS_BYTES_MAX
            {
                return Err(format!(
                    "`dns`: the records of `{name}` exceed {DNS_NAME_RECORDS_BYTES_MAX} bytes"
                ));
            }
        }
        Ok(())
    }
}
