//! Logic: chooses the members that should be voters.

use sustain_proto::NodeId;

/// A member of the cluster, as the primary sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Its id.
    pub node: NodeId,
    /// Its failure domain.
    pub site: Option<String>,
    /// Whether it responds.
    pub is_reachable: bool,
}

/// The value of [`Member::site`] that marks a witness. The label of a real site has no control characters.
pub const WITNESS_SITE: &str = "\0witness";

impl Member {
    pub(crate) fn is_witness(&self) -> bool {
        self.site.as_deref() == Some(WITNESS_SITE)
    }
}

/// The number of voters in a cluster of this size. A fourth would slow commits and survive no further loss.
pub(crate) const fn count(members: usize) -> usize {
    match members {
        5.. => 5,
        3.. => 3,
        fewer => fewer,
    }
}

/// The best voters: usable ones before others, then the primary, then those that store snapshots, then those at the
/// sites with the fewest so far, and then the present ones.
pub(crate) fn choose(
    own: NodeId,
    members: &[Member],
    is_usable: impl Fn(&Member) -> bool,
    is_voter: impl Fn(NodeId) -> bool,
) -> Vec<NodeId> {
    let (mut rest, mut chosen): (Vec<&Member>, Vec<&Member>) = (members.iter().collect(), Vec::new());
    for _ in 0..count(members.len()) {
        let rank = |member: &Member| {
            let neighbours = chosen.iter().filter(|other| other.site.is_some() && other.site == member.site);
            let (is_unusable, is_new) = (!is_usable(member), !is_voter(member.node));
            let role = (member.node != own, member.is_witness());
            (is_unusable, is_unusable && is_new, role, neighbours.count(), is_new, member.node)
        };
        let Some(best) = (0..rest.len()).min_by_key(|at| rank(rest[*at])) else { break };
        chosen.push(rest.swap_remove(best));
    }
    chosen.iter().map(|member| member.node).collect()
}
