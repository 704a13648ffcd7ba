//! Tests with a real QEMU and, where necessary, the test guest. `make setup` installs both.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a failed unwrap is a failed test")]
#![allow(clippy::print_stdout, reason = "measurements, shown by --nocapture")]

mod agent;
mod checkpoints;
mod clock;
mod clock_client;
mod consistency;
mod disk;
mod early_client;
mod emulation;
mod failures;
mod freeze;
mod hardware;
mod hold;
mod images;
mod incompatible;
mod kvm;
mod lifecycle;
mod power;
mod proof;
mod real_guest;
mod stored;
mod streams;
mod support;
mod versions;
