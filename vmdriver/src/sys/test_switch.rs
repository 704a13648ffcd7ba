//! Environment variables with which tests inject a fault into the daemon.

/// Whether the environment variable `name` is `1`. A release build ignores the variable, because a switch may disable
/// a guarantee.
#[must_use]
pub fn is_test_switch_on(name: &str) -> bool {
    cfg!(debug_assertions) && std::env::var_os(name).is_some_and(|value| value == "1")
}
