//! Tests of the command driver, with the service in `testdata/command-example` and with misbehaving programs.

#![expect(clippy::unwrap_used, reason = "test helpers fail by panicking")]

mod example;
mod failures;
mod power;

mod support;
