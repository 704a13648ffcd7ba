//! `service create`, `set` and `delete`.
