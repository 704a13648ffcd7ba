//! The off-site archive.
