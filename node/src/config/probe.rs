//! The health check of a service.

use std::num::NonZeroU16;
use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Duration, ForwardConfig};

/// The table `probe` of a service. Without `http`, `banner` or `command`, the service only has to accept a
/// connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct ProbeConfig {
    /// The guest port to probe. Defaults to that of the first forward.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<NonZeroU16>,
    /// An HTTP path that must return a status from 200 to 399.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<String>,
    /// Text that the service must send first, such as `220 ` for a mail server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub banner: Option<String>,
    /// A program on the node that must exit with 0. `SUSTAIN_ADDRESS` gives it the address of the port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<PathBuf>,
    /// Time between probes.
    pub interval: Duration,
    /// How long a response may take.
    pub timeout: Duration,
    /// Consecutive failures after which another node takes over.
    pub failures: u32,
    /// How long the service may take from boot to its first successful probe.
    pub start_timeout: Duration,
}

impl Default for ProbeConfig {
    fn default() -> Self {
        Self {
            port: None,
            http: None,
            banner: None,
            command: None,
            interval: Duration::from_millis(5_000),
            timeout: Duration::from_millis(5_000),
            failures: 3,
            start_timeout: Duration::from_millis(300_000),
        }
    }
}

/// An error from parsing a probe.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a probe is tcp, http:/PATH, banner:TEXT or command:/PROGRAM")]
pub struct NoProbe;

impl FromStr for ProbeConfig {
    type Err = NoProbe;

    fn from_str(text: &str) -> Result<Self, NoProbe> {
        let default = Self::default();
        match text.split_once(':') {
            None if text == "tcp" => Ok(default),
            Some(("http", path)) if path.starts_with('/') => {
                Ok(Self { http: Some(path.to_owned()), ..default })
            }
            Some(("banner", text)) if !text.is_empty() => {
                Ok(Self { banner: Some(text.to_owned()), ..default })
            }
            Some(("command", path)) if path.starts_with('/') => {
                Ok(Self { command: Some(path.into()), ..default })
            }
            _ => Err(NoProbe),
        }
    }
}

impl ProbeConfig {
    /// The forward whose port is probed.
    #[must_use]
    pub fn forward<'a>(&self, forwards: &'a [ForwardConfig]) -> Option<&'a ForwardConfig> {
        let is_probed = |forward: &&ForwardConfig| self.port.is_none_or(|port| port == forward.guest_port);
        forwards.iter().find(is_probed)
    }

    /// Validates the values. `port` is the guest port that they select.
    pub(super) fn check(&self, port: Option<NonZeroU16>) -> Result<(), String> {
        let checks = [self.http.is_some(), self.banner.is_some(), self.command.is_some()];
        if checks.into_iter().filter(|is_given| *is_given).count() > 1 {
            return Err("`probe`: at most one of http, banner and command is allowed".to_owned());
        }
        if self.failures == 0 || self.interval.as_millis() == 0 || self.timeout.as_millis() == 0 {
            return Err("`probe`: failures, interval and timeout must not be 0".to_owned());
        }
        if port.is_none() {
            return Err("`probe`: its port is not among the service's forwards".to_owned());
        }
        let is_path = |path: &str| path.starts_with('/') && !path.contains(char::is_whitespace);
        match self.http.as_deref().filter(|path| !is_path(path)) {
            Some(path) => Err(format!("`probe`: `{path}` is not a path, such as /health")),
            None => Ok(()),
        }
    }
}
