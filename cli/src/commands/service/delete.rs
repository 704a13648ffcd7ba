//! `snapctl service delete` and `undelete`.

use clap::Args;
use sustain_node::admin::services::{DeleteCall, Editable};
use sustain_node::definitions::{MemberState, State};
use sustain_node::operations::Failure;
use sustain_node::{exit, routes};
use sustain_proto::ServiceName;

use super::changed::{describe_members, editable};
use super::forecast::announce_start;
use super::ls::purge_time;
use crate::confirm::Confirm;
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::Selection;

/// Delete a created service from the cluster
///
/// The service stops on all nodes, after a last snapshot. Its snapshots stay for seven days, during which `service
/// undelete` resumes it where it stopped, or boots it in disk mode. Run the command on any node that has the cluster
/// secret. It needs a majority of the nodes; the others follow when they return.
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct DeleteArgs {
    /// Service name
    name: ServiceName,

    /// Destroy its snapshots, pins and keys on every node now, and free its name
    #[arg(long)]
    purge: bool,

    /// Proceed although no majority of the nodes is reachable
    #[arg(long)]
    force: bool,

    #[command(flatten)]
    confirm: Confirm,
}

/// Resume a deleted service that has not been purged
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct UndeleteArgs {
    /// Service name
    name: ServiceName,

    /// Proceed although no majority of the nodes is reachable
    #[arg(long)]
    force: bool,
}

pub(super) fn delete(args: DeleteArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let (client, name) = (selection.client()?, &args.name);
    let definition = editable(&client, name)?.definition;
    let (route, consequence) = match definition.state {
        _ if args.purge => (
            routes::PURGE_SERVICE,
            format!("{name} and all of its snapshots will be destroyed on every node, for good"),
        ),
        State::Active => (
            routes::DELETE_SERVICE,
            format!("{name} will stop on every node, and be purged after seven days"),
        ),
        _ => {
            return Err(Failure::new(exit::NOT_FOUND, format!("{name} is already deleted"))
                .with_hint(format!("`snapctl service delete {name} --purge` frees its space now")));
        }
    };
    args.confirm.ask(&consequence, output)?;
    let call = DeleteCall::new(definition.target(), args.force);
    let changed = client.post(route, &call)?;
    output.result(&changed, |changed| {
        let done = match changed.definition.as_ref().map(|definition| definition.state) {
            Some(State::Deleted { purge_ms }) => format!(
                "deleted {name}; `snapctl service undelete {name}` resumes it until it is purged {}",
                purge_time(purge_ms)
            ),
            Some(_) => format!("{name} was changed on another node meanwhile: see `snapctl service ls`"),
            None => {
                let freed =
                    changed.members.iter().filter(|member| member.state == MemberState::Current).count();
                format!("purged {name}; {freed} of {} nodes have freed its space", changed.members.len())
            }
        };
        format!("{done}\n{}", describe_members(changed))
    })?;
    Ok(exit::SUCCESS)
}

pub(super) fn undelete(args: UndeleteArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let (client, name) = (selection.client()?, &args.name);
    let Editable { definition, spec, .. } = editable(&client, name)?;
    if definition.state == State::Active {
        return Err(Failure::new(exit::USAGE, format!("{name} is not deleted"))
            .with_hint(format!("`snapctl service start {name}` starts a service that is stopped")));
    }
    let announced = announce_start(&client, &spec, output);
    let changed = client.post(routes::UNDELETE_SERVICE, &DeleteCall::new(definition.target(), args.force))?;
    output.result(&changed, |changed| {
        let members = describe_members(changed);
        let warnings = announced.remaining(&changed.warnings);
        format!("undeleted {name}; it resumes from its last saved state\n{members}{warnings}")
    })?;
    Ok(exit::SUCCESS)
}
