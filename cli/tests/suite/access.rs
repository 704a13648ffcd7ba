//! `console`, `exec`, `export` and `doctor`.
