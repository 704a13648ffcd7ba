//! The warnings that a command gives before it changes a service.

use sustain_node::config::ServiceSpec;
use sustain_node::routes;

use super::explain::marked;
use crate::client::Client;
use crate::output::Output;

/// The warnings that the user has seen.
pub(super) struct Announced(Vec<String>);

/// Prints warnings at once.
pub(super) fn announce(warnings: &[String], output: &Output) -> Announced {
    for warning in warnings {
        output.message(&format!("warning: {warning}"));
    }
    Announced(warnings.to_vec())
}

/// Prints the dangers to a service that is about to start with these settings.
pub(super) fn announce_start(client: &Client, spec: &ServiceSpec, output: &Output) -> Announced {
    // The command's next request reports a failure.
    announce(&client.post(routes::FORECAST, spec).unwrap_or_default(), output)
}

impl Announced {
    /// Formats those of a result's warnings that are new.
    pub(super) fn remaining(&self, warnings: &[String]) -> String {
        let new: Vec<String> = warnings.iter().filter(|it| !self.0.contains(it)).cloned().collect();
        marked("warning", &new)
    }
}
