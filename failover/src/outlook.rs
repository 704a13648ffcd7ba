//! Judges whether a service can run on a set of members, so that a command can look at its result before it acts.

/// A member of the cluster, as it matters to one service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    pub is_reachable: bool,
    /// Whether the member is the primary or could take over.
    pub can_run: bool,
    pub vote: Vote,
}

/// A member's part in the log of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Vote {
    NoVoter,
    Following,
    Behind,
}

/// What becomes of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outlook {
    /// The service cannot serve clients.
    Stops(Need),
    /// The service runs, but the loss of one node can stop it.
    AtRisk(Need),
    /// The service outlives the loss of any one node.
    Safe,
}

/// Something that a service cannot run without.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    MemberMajority,
    VoterMajority,
    Host,
}

/// The number of voters that a log chooses in a cluster of this size, for the nodes that cannot see the log.
pub const fn voter_count(members: usize) -> usize {
    match members {
        5.. => 5,
        3.. => 3,
        fewer => fewer,
    }
}

/// Judges a service on these members.
pub fn outlook(needs_majority: bool, members: &[Member]) -> Outlook {
    let reachable = || members.iter().filter(|member| member.is_reachable);
    let voters = members.iter().filter(|member| member.vote != Vote::NoVoter).count();
    let mut needs = Vec::new();
    if needs_majority {
        needs.push((Need::MemberMajority, reachable().count(), members.len() / 2 + 1));
    }
    if voters > 0 {
        let following = reachable().filter(|member| member.vote == Vote::Following).count();
        needs.push((Need::VoterMajority, following, voters / 2 + 1));
    }
    needs.push((Need::Host, reachable().filter(|member| member.can_run).count(), 1));

    let mut outlook = Outlook::Safe;
    for (need, present, required) in needs {
        if present < required {
            return Outlook::Stops(need);
        }
        if present == required && outlook == Outlook::Safe {
            outlook = Outlook::AtRisk(need);
        }
    }
    outlook
}

impl Outlook {
    pub const fn stops(self) -> bool {
        matches!(self, Self::Stops(_))
    }

    /// Describes the danger to the service, if there is one.
    pub fn warning(self, service: &impl std::fmt::Display) -> Option<String> {
        let (what, need) = match self {
            Self::Stops(need) => ("cannot serve clients: it lacks", need),
            Self::AtRisk(need) => ("may stop if one more node fails: it needs", need),
            Self::Safe => return None,
        };
        let need = match need {
            Need::MemberMajority => "a majority of the nodes",
            Need::VoterMajority => "a majority of its voters",
            Need::Host => "a node that can run it",
        };
        Some(format!("{service} {what} {need}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UP: Member = Member { is_reachable: true, can_run: true, vote: Vote::NoVoter };
    const DOWN: Member = Member { is_reachable: false, ..UP };
    const STORAGE: Member = Member { can_run: false, ..UP };
    const VOTER: Member = Member { vote: Vote::Following, ..UP };
    const LATE_VOTER: Member = Member { vote: Vote::Behind, ..UP };
    const LOST_VOTER: Member = Member { is_reachable: false, ..VOTER };

    #[test]
    fn a_service_needs_its_majorities_and_a_host() {
        for (needs_majority, members, expected) in [
            (true, &[VOTER, VOTER, VOTER][..], Outlook::Safe),
            (true, &[VOTER, VOTER], Outlook::AtRisk(Need::MemberMajority)),
            (true, &[UP, DOWN], Outlook::Stops(Need::MemberMajority)),
            (true, &[VOTER, LOST_VOTER, UP], Outlook::Stops(Need::VoterMajority)),
            (true, &[VOTER, LATE_VOTER], Outlook::Stops(Need::VoterMajority)),
            (false, &[UP, UP, DOWN, DOWN], Outlook::Safe),
            (false, &[UP, STORAGE], Outlook::AtRisk(Need::Host)),
            (false, &[DOWN, STORAGE], Outlook::Stops(Need::Host)),
        ] {
            assert_eq!(outlook(needs_majority, members), expected, "{members:?}");
        }
    }

    #[test]
    fn removing_an_unreachable_node_never_stops_a_service() {
        let kinds = [UP, DOWN, STORAGE, VOTER, LATE_VOTER, LOST_VOTER];
        for number in 0..kinds.len().pow(5) {
            let members = [0, 1, 2, 3, 4].map(|digit| kinds[number / kinds.len().pow(digit) % kinds.len()]);
            if !members[0].is_reachable && !outlook(true, &members).stops() {
                assert!(!outlook(true, &members[1..]).stops(), "{members:?}");
            }
        }
    }
}
