//! The node's interfaces: the admin socket, public HTTP and DNS.

pub mod admin;
pub(crate) mod dns;
pub(crate) mod http;
