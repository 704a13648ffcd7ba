//! Shuts a guest down through its agent.

use serde_json::json;

use super::agent::{AgentError, Connection, shell};
use crate::limits::AGENT_SHUTDOWN_TIMEOUT;

/// The agent runs `shutdown`. systemd's fails without D-Bus, which the power button needs too, and BusyBox has none.
/// On both, `poweroff` asks init for an orderly shutdown. Under SysV init it would cut one short that is in progress.
const POWER_OFF: &str = "[ -d /run/systemd/system ] || [ ! -e /sbin/shutdown ] && exec /sbin/poweroff";

/// The error class of a command that has failed. One that the guest has disabled has another.
const FAILED: &str = "GenericError";

/// Begins an orderly shutdown. An agent that succeeds may never answer.
pub(super) fn shut_down(connection: &mut Connection) -> Result<(), AgentError> {
    match connection.call("guest-shutdown", &json!({}), AGENT_SHUTDOWN_TIMEOUT) {
        Err(AgentError::Refused { class, .. }) if class == FAILED => {
            shell(connection, POWER_OFF, &[], AGENT_SHUTDOWN_TIMEOUT).map(drop)
        }
        outcome => outcome.map(drop),
    }
}
