//! Drives the membership state machines.

pub(crate) mod health;
pub(crate) mod invitations;
pub(crate) mod join_client;
pub(crate) mod join_server;
pub(crate) mod prober;
pub(crate) mod registry;
