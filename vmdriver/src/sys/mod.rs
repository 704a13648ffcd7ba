//! Operating system support: child processes and their output, anonymous files, timeouts and host resources.

mod cgroup;
pub(crate) mod confinement;
pub(crate) mod console;
pub(crate) mod host;
pub(crate) mod label;
pub(crate) mod lines;
pub(crate) mod memory_file;
pub(crate) mod process;
pub(crate) mod socket_server;
pub(crate) mod space_reserve;
pub(crate) mod suspension;
pub(crate) mod temp_file;
pub(crate) mod test_switch;
pub(crate) mod timeout;
pub(crate) mod tool;
pub(crate) mod unix_socket;
