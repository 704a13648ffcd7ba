//! What experiments share: clusters and guests under load, parts that are kept, tables in CSV files, and charts.

mod chart;
mod cluster;
mod common;
mod http;
mod mail;
// The network that the tests put their faults into.
#[path = "../../../cli/tests/suite/network.rs"]
#[allow(dead_code, reason = "the tests have more faults than the experiments")]
mod network;
mod parts;
mod programs;
mod prototype;
mod random;
mod relay;
mod service;
mod setting;
mod spread;
mod table;

pub use chart::{Axis, Chart, Series};
pub use cluster::{Cluster, Plan};
pub use common::Common;
pub use http::get;
pub use mail::{Load, MailGuest, Visitor, count, empty, send, wait_for_banner};
pub use parts::Part;
pub use programs::bound;
pub use prototype::{PARTS, Prototype, Taken};
pub use random::{noise, shuffle};
pub use relay::{Accepted, Relay};
pub use service::{MailService, Sustained};
pub use spread::Spread;
pub use table::{Row, Table};
