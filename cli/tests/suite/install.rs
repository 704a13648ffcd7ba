//! The package, and the commands that set up a machine.
