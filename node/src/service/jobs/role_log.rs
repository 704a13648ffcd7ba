//! Logic: keeps elections that repeat without a result out of the log. The status says why there is no primary.

use std::collections::BTreeSet;

use sustain_failover::Role;

/// The steps of elections that were logged since there last was a primary or a takeover.
#[derive(Debug, Default)]
pub(crate) struct RoleLog(BTreeSet<&'static str>);

impl RoleLog {
    /// Whether this change of role has been logged already.
    pub(crate) fn is_repeated(&mut self, to: Role, why: &'static str) -> bool {
        if matches!(to, Role::Candidate | Role::Electing) {
            return !self.0.insert(why);
        }
        self.reset();
        false
    }

    /// There is a primary.
    pub(crate) fn reset(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A service that no node could run wrote two lines every 2 s, which also displaced all other events.
    #[test]
    fn a_fruitless_election_is_logged_once_until_something_happens() {
        let mut log = RoleLog::default();
        let round = [(Role::Electing, "no primary found"), (Role::Candidate, "no node can take over")];
        let lines = |log: &mut RoleLog| {
            round.iter().cycle().take(1_000).filter(|(to, why)| !log.is_repeated(*to, why)).count()
        };
        assert_eq!([lines(&mut log), lines(&mut log)], [2, 0]);
        assert!(!log.is_repeated(Role::Gathering, "elected"));
        assert_eq!(lines(&mut log), 2);
    }
}
