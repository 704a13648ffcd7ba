//! Returns the forwards of a Compose application to those of the version that a rollback has restored.
//!
//! Both versions are read from their snapshots, because the guest may be dead before the rollback and stopped after it.

use serde::de::DeserializeOwned;
use sustain_node::admin::services::{Editable, SetCall};
use sustain_node::operations::Failure;
use sustain_node::{exit, routes};

use super::changed::{describe_ports, editable};
use super::explain::marked;
use crate::commands::files::read_small_file;
use crate::compose::ports::{FORWARDS_FILE, SavedForwards};
use crate::compose::record::Record;
use crate::output::Output;
use crate::target::Selection;

/// The file in which the appliance keeps the last project to which the forwards were adapted.
const FINISHED_FILE: &str = "/finished.json";

/// Reads a file of the appliance's data partition, if the snapshot has it.
fn read<T: DeserializeOwned>(
    snapshot: &str,
    path: &str,
    selection: &Selection,
    output: &Output,
) -> Result<Option<T>, Failure> {
    let bytes = read_small_file(snapshot, "data", path.as_ref(), selection, output)?;
    let parsed = bytes.map(|bytes| serde_json::from_slice(&bytes)).transpose();
    parsed.map_err(|error| {
        Failure::new(exit::FAILURE, format!("cannot read /data{path} of {snapshot}: {error}"))
    })
}

/// Changes the forwards of the ports that the snapshots `left` and `restored` publish differently, and describes that.
pub(crate) fn restore_forwards(
    service: &sustain_proto::ServiceName,
    [left, restored]: [&str; 2],
    selection: &Selection,
    output: &Output,
) -> Result<String, Failure> {
    let client = selection.client()?;
    let Editable { definition, spec: old, .. } = editable(&client, service)?;
    let ports_of = |snapshot| {
        read::<Record>(snapshot, FINISHED_FILE, selection, output)
            .map(|record| record.map(|record| record.ports))
    };
    let Some((left_ports, ports)) = ports_of(left)?.zip(ports_of(restored)?).filter(|(old, new)| old != new)
    else {
        return Ok(String::new());
    };
    let saved_in = |snapshot| read::<SavedForwards>(snapshot, FORWARDS_FILE, selection, output);
    let candidates = [saved_in(restored)?, saved_in(left)?];
    // Without a record, a forward for each published port could open one that the operator had closed.
    let Some(saved) = candidates.iter().flatten().find(|saved| saved.belong_to(&ports)) else {
        let ports = Vec::from_iter(ports.iter().map(ToString::to_string)).join(", ");
        return Err(Failure::new(
            exit::NOT_FOUND,
            format!("the restored version publishes other ports: [{ports}]"),
        ));
    };
    let mut spec = old.clone();
    saved.restore(&mut spec, &left_ports);
    if spec == old {
        return Ok(String::new());
    }
    let changed = client.post(routes::SET_SERVICE, &SetCall::new(definition.target(), spec))?;
    Ok(describe_ports(&changed, &client.status()?) + &marked("warning", &changed.warnings))
}
