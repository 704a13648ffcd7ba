//! The client proxy.

pub(crate) mod copies;
pub(crate) mod dial;
pub(crate) mod ingress;
pub(crate) mod replay;
mod socket;
#[cfg(test)]
mod tests;
pub(crate) mod waiting;
