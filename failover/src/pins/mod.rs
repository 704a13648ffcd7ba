//! The pins that the nodes of a service share: the `table` that they merge, and its `mirror` in each node's store.

#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
mod mirror;
mod table;
#[cfg(test)]
mod tests;

pub use mirror::{Edit, Mirror, Stock};
pub use table::{Pin, PinReport, PinTable};
