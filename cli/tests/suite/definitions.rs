//! Service definitions and keys spread through the cluster.
