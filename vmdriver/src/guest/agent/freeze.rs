//! Gets a guest's cached writes onto its disk through the agent's own commands, for agents that run no programs.

use serde_json::json;

use super::{AgentError, Connection};
use crate::limits::AGENT_FREEZE_TIMEOUT;

const FREEZE: &str = "guest-fsfreeze-freeze";
const STATUS: &str = "guest-fsfreeze-status";
const THAW: &str = "guest-fsfreeze-thaw";

/// Freezes the guest's file systems, which writes them back, and thaws them at once.
pub(super) fn flush(connection: &mut Connection) -> Result<(), AgentError> {
    // An agent that could freeze but not thaw would stop the guest for good.
    let missing = connection.info(AGENT_FREEZE_TIMEOUT)?.first_missing(&[FREEZE, STATUS, THAW]);
    if let Some(command) = missing {
        return Err(AgentError::Invalid { command, what: "the command is disabled" });
    }
    let frozen = connection.call(FREEZE, &json!({}), AGENT_FREEZE_TIMEOUT);
    // A freeze that has failed or is late may have taken effect all the same.
    thaw(connection)?;
    frozen.map(drop)
}

/// Thaws the guest's file systems if they are frozen. It waits for as long as the agent is busy and the VM exists.
pub(super) fn thaw(connection: &mut Connection) -> Result<(), AgentError> {
    loop {
        match try_to_thaw(connection) {
            Err(AgentError::Silent { .. }) => {}
            outcome => return outcome,
        }
    }
}

fn try_to_thaw(connection: &mut Connection) -> Result<(), AgentError> {
    if connection.call(STATUS, &json!({}), AGENT_FREEZE_TIMEOUT)? == "frozen" {
        connection.call(THAW, &json!({}), AGENT_FREEZE_TIMEOUT)?;
    }
    Ok(())
}
