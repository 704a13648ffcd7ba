//! The off-site archive in `snapctl status`.

use sustain_node::config::Duration;
use sustain_node::internal::ArchiveReport;

use super::section;
use crate::text;

pub(super) fn lines(archive: &ArchiveReport) -> Vec<String> {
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
    }
    section(
        format!("archive in {}, every {}", archive.location, Duration::from_millis(archive.every_ms)),
        &lines,
    )
}
