//! The replication protocol. It follows Raft's rules for terms, log matching, commits and changes of one voter at a
//! time. The failover machine picks the candidate, which then adopts the most up-to-date log of a majority, as in
//! Viewstamped Replication.

pub(crate) mod election;
pub(crate) mod leader;
pub(crate) mod messages;
pub(crate) mod replica;
pub(crate) mod route;
pub(crate) mod tails;
pub(crate) mod voters;
