//! Logic: chooses the erasure code for a cluster.

/// An erasure code: any `needed` of `total` fragments rebuild the data, and each node holds one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Code {
    /// Fragments needed to rebuild the data (k). With 1, every fragment is a complete copy.
    pub needed: usize,
    /// The number of distinct fragments (m).
    pub total: usize,
}

/// Distinct fragments per neighbour. More make encoding expensive and other holders of a fragment rare; fewer make
/// neighbours collide. In a simulation of 100 nodes of degree 8, replacing one node moves 0.27 of the data with 16
/// fragments and 0.24 with 24.
const FRAGMENTS_PER_NEIGHBOUR: usize = 3;

/// Each multiple of this degree allows one more duplicate fragment in a neighbourhood. Without this slack, a valid
/// assignment is hard to find and nodes would move after every change.
const SLACK_DEGREE: usize = 8;

/// The data must survive a catastrophe that spares one in this many nodes, provided that their fragments are
/// distinct.
const SURVIVOR_ONE_IN: usize = 3;

/// The limit of a code over GF(256).
const FRAGMENTS_MAX: usize = 255;

impl Code {
    /// The code for a cluster of `nodes` with at most `degree` neighbours each, such that every closed neighbourhood
    /// survives the loss of any `tolerance` of its nodes.
    ///
    /// If all nodes are neighbours, each holds a complete copy: the saving would not justify a node being unable to
    /// continue alone. The same applies if the degree is too small for k = 2.
    #[must_use]
    pub fn for_cluster(nodes: usize, degree: usize, tolerance: usize) -> Self {
        let whole = Self { needed: 1, total: 1 };
        if nodes <= degree + 1 {
            return whole;
        }
        let slack = 1 + degree / SLACK_DEGREE;
        match (degree + 1).saturating_sub(tolerance + slack).min(nodes / SURVIVOR_ONE_IN) {
            0 | 1 => whole,
            needed => Self { needed, total: (FRAGMENTS_PER_NEIGHBOUR * degree).min(FRAGMENTS_MAX) },
        }
    }

    /// Whether every fragment is a complete copy.
    #[must_use]
    pub fn is_whole(self) -> bool {
        self.needed == 1
    }

    /// The fraction of the data that each node stores.
    #[must_use]
    pub fn share(self) -> f64 {
        1.0 / self.needed as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_clusters_hold_copies() {
        for nodes in 1..=9 {
            assert!(Code::for_cluster(nodes, 8, 1).is_whole());
        }
        assert_eq!(Code::for_cluster(10, 8, 1), Code { needed: 3, total: 24 });
        assert_eq!(Code::for_cluster(18, 8, 1), Code { needed: 6, total: 24 });
        assert_eq!(Code::for_cluster(100, 8, 2), Code { needed: 5, total: 24 });
        assert_eq!(Code::for_cluster(100, 16, 2), Code { needed: 12, total: 48 });
        assert!(Code::for_cluster(100, 8, 7).is_whole(), "only copies survive that");
        assert!(Code::for_cluster(100, 2, 1).is_whole());
        assert_eq!(Code::for_cluster(1_000, 200, 1).total, 255);
    }
}
