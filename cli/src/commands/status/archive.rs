//! The off-site archive in `snapctl status`.

use sustain_node::config::Duration;
use sustain_node::{ArchiveDrills, ArchiveReport};

use super::section;
use crate::commands::archive::upload::{describe_rival, why_unpruned};
use crate::text;

pub(super) fn lines(archive: &ArchiveReport, now_ms: u64) -> Vec<String> {
    let mut lines = Vec::new();
    for archived in &archive.services {
        let mut line = match archived.age_ms {
            Some(age_ms) => format!("{}: {} old", archived.service, text::millis(age_ms)),
            None => format!("{}: not archived yet", archived.service),
        };
        if archived.is_damaged {
            line += ", DAMAGED; run `snapctl archive verify --repair`";
        } else if archived.is_stale {
            line += ", STALE";
        }
        if let Some(sending) = archive.sending.as_ref().filter(|it| it.service == archived.service) {
            line += &format!(
                "; {} of {} uploaded",
                text::bytes(sending.bytes_done),
                text::bytes(sending.bytes_total)
            );
        }
        if let Some(error) = &archived.error {
            line += &format!("; the last attempt failed: {error}");
        }
        lines.push(line);
        let service = &archived.service;
        lines.extend(archived.rival.map(|rival| format!("{service}: {}", describe_rival(rival))));
        lines.extend(archived.unpruned.map(|unpruned| format!("{service}: {}", why_unpruned(unpruned))));
        lines.extend(
            archive.drills.get(service).map(|it| format!("{service}: {}", describe_drills(it, now_ms))),
        );
    }
    section(
        format!("archive in {}, every {}", archive.location, Duration::from_millis(archive.every_ms)),
        &lines,
    )
}

fn describe_drills(drills: &ArchiveDrills, now_ms: u64) -> String {
    let ago = |time_ms: u64| text::millis(now_ms.saturating_sub(time_ms));
    let passed = match drills.passed_ms {
        Some(passed_ms) => format!("a drill last passed {} ago", ago(passed_ms)),
        None => "no drill has passed yet".to_owned(),
    };
    match &drills.failure {
        Some(why) => format!("{passed}; the drill {} ago FAILED: {why}", ago(drills.at_ms)),
        None => passed,
    }
}
