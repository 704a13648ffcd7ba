//! The control protocol between the node and the disk server.

pub(crate) mod message;
pub(crate) mod socket;
