//! Recognises a guest whose operating system has come up, without its cooperation.

use serde_json::{Value, json};

use super::ports::open_ports;
use crate::error::QmpError;
use crate::limits::QMP_COMMAND_TIMEOUT;
use crate::qmp::Client;

/// Whether the guest has configured its network card or started its agent. Both are part of a saved state, and a
/// reset undoes both.
pub(crate) fn shows_life(qmp: &mut Client) -> Result<bool, QmpError> {
    let filters = qmp.execute("query-rx-filter", json!({}), QMP_COMMAND_TIMEOUT)?;
    if filters.as_array().into_iter().flatten().any(is_configured) {
        return Ok(true);
    }
    Ok(open_ports(qmp)?.agent)
}

/// A virtio card accepts all frames until a driver brings it up, and firmware leaves it so. A card that stays
/// promiscuous, as in a bridge, still gets the addresses of its multicast groups.
fn is_configured(filter: &Value) -> bool {
    filter["promiscuous"] == false || filter["multicast-table"].as_array().is_some_and(|it| !it.is_empty())
}
