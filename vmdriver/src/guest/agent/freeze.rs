//! Gets a guest's cached writes onto its disk through the agent's own commands, for agents that run no programs.

use serde_json::json;

use super::{AgentError, Connection};
use crate::limits::AGENT_FREEZE_TIMEOUT;

const FREEZE: &str = "guest-fsfreeze-freeze";
const STATUS: &str = "guest-fsfreeze-status";
const THAW: &str = "guest-fsfreeze-thaw";

/// Checks that the agent has all commands. One that could freeze but not thaw would stop the guest for good.
pub(super) fn check(connection: &mut Connection) -> Result<(), AgentError> {
    match connection.info(AGENT_FREEZE_TIMEOUT)?.first_missing(&[FREEZE, STATUS, THAW]) {
        Some(command) => Err(AgentError::Invalid { command, what: "the command is disabled" }),
        None => Ok(()),
    }
}

/// Freezes the guest's file systems, which writes them back. That may take effect even if it fails or is late.
pub(super) fn freeze(connection: &mut Connection) -> Result<(), AgentError> {
    connection.call(FREEZE, &json!({}), AGENT_FREEZE_TIMEOUT).map(drop)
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
