//! The routes that create, change and delete the services that are defined in the cluster.

mod change;
mod create;
pub(super) mod former_defaults;
mod import;
mod preflight;
mod types;
pub mod upload;

use std::sync::Arc;

pub use self::types::{Changed, CreateCall, DeleteCall, Editable, ServiceView, SetCall};
use super::dispatch::Handlers;
use super::routes;
use super::state::AdminState;
pub use crate::api::boot_files::CreateProgress;
use crate::config::ServiceSpec;
use crate::failure::Failure;

pub(super) fn register(handlers: &mut Handlers) {
    handlers.get(routes::SERVICES, list);
    handlers.query(routes::DEFINITION, change::definition);
    handlers.post(routes::CHECK_SERVICE, create::check);
    handlers.post(routes::FORECAST, change::forecast);
    handlers.query(routes::CHECK_SYNC, change::check_members);
    handlers.query(routes::CHECK_CLIENTS, change::check_members);
    handlers.upload(routes::CREATE_SERVICE, create::create);
    handlers.query(routes::CREATE_PROGRESS, create::progress);
    handlers.post(routes::SET_SERVICE, change::set);
    handlers.post(routes::DELETE_SERVICE, change::delete);
    handlers.post(routes::UNDELETE_SERVICE, change::undelete);
    handlers.post(routes::PURGE_SERVICE, change::purge);
}

async fn list(state: Arc<AdminState>) -> Result<Vec<ServiceView>, Failure> {
    let (problems, node) = (state.node_problems(), state.current_config());
    let view = |service: &sustain_proto::ServiceName, settings, definition| ServiceView {
        service: service.clone(),
        settings,
        definition,
        problems: problems.iter().filter(|(name, _)| name == service).map(|(_, what)| what.clone()).collect(),
    };
    let in_file = node.services.iter().map(|file| view(&file.name, None, None));
    let created = state.definitions.list().into_iter().map(|definition| {
        let (name, spec) = (definition.name.clone(), ServiceSpec::parse(&definition.settings).ok());
        view(&name, spec.map(|spec| spec.shown_on(&node)), Some(definition))
    });
    Ok(in_file.chain(created).collect())
}
