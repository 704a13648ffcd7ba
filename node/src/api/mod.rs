//! The node's interfaces: the admin socket, public HTTP, DNS and notifications.

pub(crate) mod address;
pub mod admin;
pub(crate) mod boot_files;
pub(crate) mod dns;
pub(crate) mod http;
pub(crate) mod monitor;
mod notify;
