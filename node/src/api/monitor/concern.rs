//! Logic: the model of health. Everything that needs attention is a [`Concern`], and its [`Impact`] alone decides what
//! follows for the verdict, `snapctl status --check`, readiness, the status page, the metrics and notifications.

use serde::{Deserialize, Serialize};

/// The most names in one sentence, and the most conflicts or containers in one verdict.
pub(super) const LISTED_MAX: usize = 5;

/// What a concern means, in rising order of urgency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Impact {
    /// It is shown, and has no effect.
    Remark,
    /// It fails the check. The status page has it in other words.
    Detail,
    /// It fails the check, but the service works and is protected.
    Fault,
    /// The service is not known to work yet, which should end by itself.
    Pending,
    /// The running service lacks writes that another branch has.
    Conflict,
    /// The cluster is too small for more protection. Nothing is broken, so the check passes.
    Limit,
    /// Part of the application does not work. The service stays ready for clients.
    Impairment,
    /// The service has less protection than it should have.
    Risk,
    /// The service answers no client of this node.
    Outage,
}

/// Something that needs attention.
#[derive(Debug, Clone)]
pub(crate) struct Concern {
    pub(super) impact: Impact,
    /// The words for readers who need no authentication. They quote no path and no message of a guest.
    pub(super) words: Finding,
    /// The daemon's own message, which only the admin socket shows.
    pub(super) detail: Option<String>,
}

/// Something that needs attention.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// What is the case.
    pub what: String,
    /// What to do about it.
    pub next: String,
    /// A command that helps with that.
    pub command: Option<String>,
}

impl Concern {
    pub(super) fn new(impact: Impact, what: impl Into<String>, next: impl Into<String>) -> Self {
        Self { impact, words: Finding { what: what.into(), next: next.into(), command: None }, detail: None }
    }

    /// Returns a concern whose cause `snapctl status` shows.
    pub(super) fn see_status(impact: Impact, what: impl Into<String>) -> Self {
        Self::new(impact, what, "See the cause.").command("snapctl status")
    }

    /// Returns a concern that has no public words.
    pub(super) fn only_detail(detail: impl Into<String>) -> Self {
        Self::new(Impact::Detail, "", "").detail(detail)
    }

    pub(super) fn command(mut self, command: impl Into<String>) -> Self {
        self.words.command = Some(command.into());
        self
    }

    pub(super) fn detail(self, detail: impl Into<String>) -> Self {
        Self { detail: Some(detail.into()), ..self }
    }

    /// The line with which the concern fails `snapctl status --check`, if it does.
    pub(crate) fn problem(&self) -> Option<&str> {
        if matches!(self.impact, Impact::Remark | Impact::Limit) {
            return None;
        }
        Some(self.detail.as_ref().unwrap_or(&self.words.what))
    }
}

/// Converts concerns into the findings of a verdict or of the status page.
pub(super) fn findings(concerns: &[Concern]) -> Vec<Finding> {
    let public = concerns.iter().filter(|concern| concern.impact != Impact::Detail);
    let mut all: Vec<Finding> = public.map(|concern| concern.words.clone()).collect();
    all.dedup();
    all
}

/// Joins names for a sentence; none if there are none.
pub(super) fn listed(names: &[&str]) -> Option<String> {
    match names.split_last()? {
        (only, []) => Some((*only).to_owned()),
        (last, others) if names.len() <= LISTED_MAX => Some(format!("{} and {last}", others.join(", "))),
        _ => Some(format!("{} and {} more", names[..LISTED_MAX].join(", "), names.len() - LISTED_MAX)),
    }
}
