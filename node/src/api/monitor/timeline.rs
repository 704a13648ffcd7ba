//! Logic: the events that the status page shows. The node's event log is mostly snapshots, and its free text may quote
//! paths and guest output, so only selected kinds are taken from it.

use std::collections::VecDeque;

use serde::Serialize;

use super::Safety;
use crate::events::{Happening, Notice, NoticeKind};

const ENTRIES_MAX: usize = 100;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Entry {
    /// In milliseconds since 1970.
    pub(crate) time_ms: u64,
    /// The state that a service has entered and its headline, if the entry is about that.
    pub(crate) state: Option<(Safety, String)>,
    pub(crate) text: String,
}

/// The newest entries, newest first.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Timeline(VecDeque<Entry>);

impl Timeline {
    pub(super) fn add(&mut self, entry: Entry) {
        self.0.truncate(ENTRIES_MAX - 1);
        self.0.push_front(entry);
    }

    pub(super) fn add_event(&mut self, time_ms: u64, event: &Happening) {
        let text = match event {
            Happening::PassedOver { .. }
            | Happening::HandedOver { .. }
            | Happening::Merged { .. }
            | Happening::Restored { .. }
            | Happening::Peer { .. } => event.words(),
            Happening::GivenUp { node, from_seq, .. } => {
                format!("the branch of {node} up to snapshot {from_seq} is declared lost")
            }
            Happening::Mended { .. } => "a damaged pack was repaired from another node".to_owned(),
            Happening::ShutOut { name, .. } => format!("{name} is banned for violating the protocol"),
            _ => return,
        };
        let subject = event.service().map(|service| format!("{service}: ")).unwrap_or_default();
        self.add(Entry { time_ms, state: None, text: format!("{subject}{text}.") });
    }

    pub(super) fn add_notice(&mut self, Notice { time_ms, service, kind, .. }: &Notice) {
        let text = match kind {
            NoticeKind::ColdBoot => "was booted from a snapshot's disk, without its memory",
            NoticeKind::RolledBack => "was rolled back to an earlier snapshot",
            NoticeKind::Started => "was started",
            NoticeKind::Reboot => "was rebooted, because its guest had failed",
            NoticeKind::Updated => "was updated",
            NoticeKind::UpdateUndone => "was returned to its previous version, because an update had failed",
            // The verdicts show these.
            NoticeKind::Stopped | NoticeKind::AwaitsOperator => return,
        };
        self.add(Entry { time_ms: *time_ms, state: None, text: format!("{service} {text}.") });
    }
}

#[cfg(test)]
mod tests {
    use sustain_proto::{NodeId, PackId};

    use super::*;

    #[test]
    fn free_text_is_left_out_and_the_length_is_bounded() {
        let (mut timeline, private) = (Timeline::default(), || "/var/lib/private".to_owned());
        let (node, name) = (NodeId::from_bytes([1; 32]), "attic".to_owned());
        let events = [
            Happening::Problem { service: None, what: private() },
            Happening::Mended { service: None, pack: PackId::from_bytes([1; 32]), reason: private() },
            Happening::ShutOut { node, name: name.clone(), reason: private(), for_ms: 1 },
            Happening::GivenUp { service: "a".parse().unwrap(), node: name, from_seq: 1, why: private() },
        ];
        events.iter().cycle().take(1_000).for_each(|event| timeline.add_event(0, event));
        assert_eq!(timeline.0.len(), ENTRIES_MAX);
        assert!(!serde_json::to_string(&timeline).unwrap().contains("private"));
    }
}
