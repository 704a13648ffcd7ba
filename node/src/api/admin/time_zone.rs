//! The routes for the cluster's time zone.

use std::sync::Arc;

use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};
use sustain_proto::human::escaped;

use super::notifications::lacking;
use super::state::AdminState;
use crate::blocking::blocking;
use crate::exit;
use crate::failure::Failure;

/// The time zone in which the cluster counts days.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ClusterZone {
    /// Its name in the IANA database.
    pub zone: String,
    /// The members that have not received a change yet.
    pub lacking: Vec<String>,
}

pub(super) async fn get(state: Arc<AdminState>) -> Result<ClusterZone, Failure> {
    Ok(ClusterZone { zone: state.store.calendar().name().to_owned(), lacking: Vec::new() })
}

pub(super) async fn set(state: Arc<AdminState>, given: String) -> Result<ClusterZone, Failure> {
    let zone = blocking(move || {
        let found = TimeZone::get(&given).ok().and_then(|zone| zone.iana_name().map(str::to_owned));
        found.ok_or_else(|| {
            Failure::new(exit::USAGE, format!("there is no time zone {}", escaped(&given)))
                .with_hint("`timedatectl list-timezones` lists the names, such as Europe/Rome")
        })
    });
    let zone = zone.await?;
    state.definitions.prepare_setting().await?;
    let members = state.definitions.set_zone(zone).await?;
    Ok(ClusterZone { lacking: lacking(members), ..get(state).await? })
}
