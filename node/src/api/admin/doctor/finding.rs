//! The result of one check.

use serde::{Deserialize, Serialize};

/// How serious a finding is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Level {
    /// Nothing needs to be done.
    Ok,
    /// The node works, but is slower, lacks a feature, or is at risk.
    Warning,
    /// The node or a service does not work as configured.
    Failure,
}

/// What one check found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The name of the check, such as `kvm`. A check can have several findings.
    pub check: String,
    /// How serious it is.
    pub level: Level,
    /// What was found.
    pub what: String,
    /// The remedy, with commands in backquotes.
    pub fix: Option<String>,
}

impl Finding {
    /// A check that passed.
    #[must_use]
    pub fn ok(check: &str, what: impl Into<String>) -> Self {
        Self { check: check.to_owned(), level: Level::Ok, what: what.into(), fix: None }
    }

    /// A warning and its remedy.
    #[must_use]
    pub fn warning(check: &str, what: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { level: Level::Warning, fix: Some(fix.into()), ..Self::ok(check, what) }
    }

    /// A failure and its remedy.
    #[must_use]
    pub fn failure(check: &str, what: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { level: Level::Failure, ..Self::warning(check, what, fix) }
    }
}
