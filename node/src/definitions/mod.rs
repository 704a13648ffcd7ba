//! The service definitions of the cluster.
