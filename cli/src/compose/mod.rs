//! Compose applications. `docs/design/appliance.md` describes the guest's side.
//!
//! | module | role |
//! |---|---|
//! | `appliance` | this machine's copy of the appliance |
//! | `sources`, `project` | find a project's files, and read them with Compose itself |
//! | `translate`, `ports` | adapt the result to the guest, and derive the forwards |
//! | `supply`, `images`, `image_archive`, `builder` | find or build the images |
//! | `files`, `aliases` | the bind mounts, and those that share a directory |
//! | `volumes`, `layout`, `local_docker` | find the data of imported volumes |
//! | `record` | what the guest remembers of a project |
//! | `resident`, `neighbours`, `stacks` | the projects that a guest has, what they share, and a directory of new ones |
//! | `originals` | the project's own files, which the guest keeps |
//! | `room`, `hosts` | check that the guest and the nodes can take the application |
//! | `plan`, `changes` | say what will happen, and how that differs from the present version |
//! | `losses` | finds the data that an update would take away |
//! | `renewal` | looks for newer images |
//! | `revision` | one version of the application, with everything that it needs |
//! | `stage` | sends a revision to the guest |

mod aliases;
pub(crate) mod appliance;
pub(crate) mod builder;
pub(crate) mod changes;
pub(crate) mod files;
pub(crate) mod hosts;
mod image_archive;
pub(crate) mod images;
mod layout;
pub(crate) mod lines;
mod local_docker;
pub(crate) mod losses;
pub(crate) mod neighbours;
pub(crate) mod originals;
mod passwords;
pub(crate) mod plan;
pub(crate) mod ports;
pub(crate) mod project;
pub(crate) mod record;
pub(crate) mod renewal;
pub(crate) mod resident;
pub(crate) mod revision;
pub(crate) mod room;
mod sources;
pub(crate) mod stacks;
pub(crate) mod stage;
pub(crate) mod supply;
mod translate;
pub(crate) mod volumes;

use sustain_node::admin::services::Editable;
use sustain_node::operations::Failure;
use sustain_node::{exit, routes};

use crate::session::Guest;

/// Returns the definition of a service, or fails if that is no Compose application.
pub(crate) fn definition(guest: &Guest) -> Result<Editable, Failure> {
    let name = &guest.service;
    let editable = guest.client.get_within(routes::DEFINITION.of(name), None)?;
    if !editable.spec.options.compose {
        return Err(Failure::new(exit::USAGE, format!("{name} was not created with --compose or --image"))
            .with_hint(format!("`snapctl console {name}` and `snapctl exec {name}` reach its guest")));
    }
    Ok(editable)
}

/// The name by which the guest knows an image or an upload.
fn short_id(hash: blake3::Hash) -> String {
    hash.to_hex().chars().take(32).collect()
}
