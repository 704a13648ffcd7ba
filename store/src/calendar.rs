//! The time zones in which a cluster has counted its days.

use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

/// The choice of a time zone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneChange {
    /// The zone's name in the IANA database, such as `Europe/Rome`.
    pub name: String,
    /// When it was chosen, in milliseconds since 1970.
    pub since_ms: u64,
}

/// The time zones of a cluster, oldest first. UTC precedes them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<ZoneChange>", into = "Vec<ZoneChange>")]
pub struct Calendar(Vec<(ZoneChange, Option<TimeZone>)>);

impl From<Vec<ZoneChange>> for Calendar {
    /// Reads the zones' rules from the system's database.
    fn from(changes: Vec<ZoneChange>) -> Self {
        let zones: Vec<Option<TimeZone>> = changes.iter().map(|it| TimeZone::get(&it.name).ok()).collect();
        Self(changes.into_iter().zip(zones).collect())
    }
}

impl From<Calendar> for Vec<ZoneChange> {
    fn from(calendar: Calendar) -> Self {
        calendar.0.into_iter().map(|(change, _)| change).collect()
    }
}

impl Calendar {
    /// The calendar of a cluster that has never had a time zone.
    pub const UTC: Self = Self(Vec::new());

    /// Whether no zone was ever chosen.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The name of the present zone.
    #[must_use]
    pub fn name(&self) -> &str {
        self.0.last().map_or("UTC", |(change, _)| &change.name)
    }

    /// Whether this machine has the rules of the present zone. Without them, it cannot tell where days end.
    #[must_use]
    pub fn is_known(&self) -> bool {
        self.0.last().is_none_or(|(_, zone)| zone.is_some())
    }

    /// Returns the one of two calendars whose zone was chosen last.
    #[must_use]
    pub fn later(self, other: Self) -> Self {
        let age = |calendar: &Self| calendar.0.last().map(|(change, _)| change.since_ms);
        if age(&other) > age(&self) { other } else { self }
    }

    /// Lists each zone with the time at which the next one has replaced it. The present one comes last.
    pub(crate) fn zones(&self) -> impl Iterator<Item = (TimeZone, u64)> {
        let chosen = self.0.iter().map(|(_, zone)| zone.clone().unwrap_or(TimeZone::UTC));
        let ends = self.0.iter().map(|(change, _)| change.since_ms).chain([u64::MAX]);
        [TimeZone::UTC].into_iter().chain(chosen).zip(ends)
    }
}
