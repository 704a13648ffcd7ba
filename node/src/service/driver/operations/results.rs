//! Ends a command: announces its result, and keeps that for the caller.

use sustain_failover::operation::{Goal, Setback};

use super::{Current, verb};
use crate::events::NoticeKind;
use crate::exit;
use crate::failure::Failure;
use crate::service::driver::Driver;
use crate::service::jobs::shared_pins::pin_name;
use crate::service::types::ProblemKind;
use crate::service::types::requests::Outcome;

/// Results kept for callers that have not asked yet.
const RESULTS_KEPT: usize = 8;

impl Driver {
    pub(super) fn finish(&mut self, result: Result<bool, Setback>) {
        let is_pinned_here = self.facts().is_pinned_here;
        let Some(Current { id, logic, left, has_left, is_cold_boot, pinned, .. }) =
            self.operations.current.take()
        else {
            return;
        };
        let goal = logic.goal();
        let pinned = match left {
            Some(left) if has_left => pin_name(left),
            Some(left) => {
                self.pins.record(&self.cx, left, true);
                None
            }
            None => pinned,
        };
        match (goal, &pinned) {
            (Goal::RollBack { to, .. }, Some(pin)) => {
                let what =
                    format!("rolled back to snapshot {}; the previous state is pinned as {pin}", to.seq);
                self.notify(NoticeKind::RolledBack, what);
            }
            (Goal::Reboot(_), Some(pin)) if result.is_ok() => {
                self.notify(NoticeKind::Started, format!("rebooted; the failed state is pinned as {pin}"));
            }
            (Goal::Update(_), Some(pin)) if result.is_ok() => {
                self.notify(NoticeKind::Updated, format!("updated; the previous state is pinned as {pin}"));
            }
            (Goal::Start, _) if result.is_ok() => self.notify(NoticeKind::Started, "started".to_owned()),
            (Goal::Restart(_), _) if result.is_ok() => {
                self.notify(NoticeKind::Started, "restarted".to_owned())
            }
            (Goal::Stop(_), _) if result.is_ok() => self.notify(NoticeKind::Stopped, "stopped".to_owned()),
            _ => {}
        }
        let result = match result {
            Ok(durable) => Ok(Outcome { pinned, cold_boot: is_cold_boot, ..self.outcome(durable) }),
            Err(Setback::Undone(why)) => {
                // The reason quotes the application's output, which may hold secrets.
                self.notify(
                    NoticeKind::UpdateUndone,
                    "an update did not become healthy, and was undone".to_owned(),
                );
                Ok(Outcome { undone: Some(why), ..self.outcome(self.facts().can_be_durable) })
            }
            Err(setback) => Err(self.report_setback(goal, setback, is_pinned_here)),
        };
        if self.operations.results.len() == RESULTS_KEPT {
            self.operations.results.pop_front();
        }
        self.operations.results.push_back((id, result));
        self.route_by_power();
    }

    fn report_setback(&mut self, goal: Goal, setback: Setback, is_pinned_here: bool) -> Failure {
        let service = &self.cx.service;
        let (why, hint) = match setback {
            Setback::StillRunning { timeout_ms } => (
                format!(
                    "the guest did not power off within {}",
                    crate::config::Duration::from_millis(timeout_ms)
                ),
                "it may ignore the ACPI power button, or power off later; --force cuts the power".to_owned(),
            ),
            Setback::NotPinned if matches!(goal, Goal::Update(_)) => (
                "its current state did not become durable in time".to_owned(),
                "the old version still runs; `snapctl status` shows the standbys".to_owned(),
            ),
            Setback::NotPinned if !is_pinned_here => (
                "the primary could not pin its current state".to_owned(),
                "its log has the cause; `snapctl unpin` makes room for a pin".to_owned(),
            ),
            Setback::NotPinned => (
                "too few nodes stored and pinned its current state in time".to_owned(),
                "`snapctl status` shows the standbys; --force proceeds without them".to_owned(),
            ),
            Setback::Failed(why) if self.local.is_off => (
                why,
                format!("it is stopped and its data is intact; `snapctl service start {service}` starts it"),
            ),
            Setback::Failed(why) | Setback::Undone(why) => {
                (why, "`snapctl status` shows the service's state".to_owned())
            }
        };
        let what = format!("cannot {} {service}: {why}", verb(goal));
        if self.local.is_off && matches!(goal, Goal::Start | Goal::Restart(_) | Goal::Reboot(_)) {
            self.cx.raise(ProblemKind::Power, what.clone());
        } else {
            self.cx.warn(what.clone());
        }
        Failure::new(exit::FAILURE, what).with_hint(hint)
    }
}
