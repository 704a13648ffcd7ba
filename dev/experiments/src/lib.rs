//! Code shared by the experiments: clusters, load generators, resumable runs, CSV tables and charts.

mod chart;
mod cluster;
mod common;
mod mail;
mod parts;
mod prototype;
mod relay;
mod service;
mod setting;
mod spread;
mod table;

pub use chart::{Axis, Chart, Series};
pub use cluster::{Cluster, Plan};
pub use common::Common;
pub use mail::{Load, MailGuest, OutageMonitor, count, empty, send, wait_for_banner};
pub use parts::Part;
pub use prototype::{PARTS, Prototype, Taken};
pub use relay::{Accepted, Relay};
pub use service::{MailService, Workload};
pub use spread::Spread;
pub use sustain_testkit::cluster::Layout;
pub use sustain_testkit::http;
pub use sustain_testkit::process::bound;
pub use sustain_testkit::random::{noise, shuffle};
pub use table::{Row, Table};
