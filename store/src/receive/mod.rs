//! The store's half of replication: receives packs from other nodes and imports the manifests that list them.

pub(crate) mod group_file;
pub(crate) mod groups;
pub(crate) mod import;
pub(crate) mod incoming;
pub(crate) mod pack;
pub(crate) mod partial;
pub(crate) mod reproduce;
