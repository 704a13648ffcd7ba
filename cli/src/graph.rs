//! Logic: draws snapshots as a graph of takeovers, branches and merges, oldest first.
//!
//! ```text
//! ●      1
//! ├─╮
//! │ ●    2   a second primary continued from number 1, and so did the first
//! ●      2
//! ├─╯
//! ●      3   merges both
//! ```

/// The properties of a snapshot that the graph needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Vertex {
    /// The term in which it was taken.
    pub(crate) term: String,
    /// Its sequence number on its branch.
    pub(crate) seq: u64,
    /// The term and sequence number from which its term continued.
    pub(crate) origin: Option<(String, u64)>,
    /// The terms that it merges.
    pub(crate) merged: Vec<String>,
}

/// A branch being drawn: its newest term and sequence number, and its earlier terms.
#[derive(Debug, Clone)]
struct Lane {
    term: String,
    seq: u64,
    past: Vec<String>,
}

/// A fork or merge between two lanes.
struct Junction {
    own: usize,
    other: usize,
    is_merge: bool,
}

/// Returns the lines of the graph, each with the index of its snapshot. Fork and merge lines have no index.
pub(crate) fn draw(vertices: &[Vertex]) -> Vec<(String, Option<usize>)> {
    let mut lanes: Vec<Option<Lane>> = Vec::new();
    let mut lines = Vec::new();
    for (at, vertex) in vertices.iter().enumerate() {
        let of = |lanes: &[Option<Lane>], term: &str| {
            lanes.iter().position(|lane| lane.as_ref().is_some_and(|lane| lane.term == term))
        };
        let parent = vertex.origin.as_ref().and_then(|(term, _)| {
            let has = |lane: &Lane| lane.term == *term || lane.past.contains(term);
            lanes.iter().position(|lane| lane.as_ref().is_some_and(has))
        });
        // Whether the parent's branch continued after the takeover.
        let continues = |lane: usize| {
            lanes[lane].as_ref().zip(vertex.origin.as_ref()).is_some_and(|(lane, (term, seq))| {
                lane.term != *term
                    || lane.seq > *seq
                    || vertices[at..].iter().any(|later| later.term == *term)
            })
        };
        let own = match (of(&lanes, &vertex.term), parent) {
            (Some(own), _) => own,
            (None, Some(parent)) if !continues(parent) => parent,
            (None, parent) => {
                // A lane below an ended one would look like its continuation.
                let first = parent.map_or(lanes.len(), |parent| parent + 1);
                let free = (first..lanes.len()).find(|lane| lanes[*lane].is_none()).unwrap_or(lanes.len());
                lanes.resize(lanes.len().max(free + 1), None);
                if let Some(parent) = parent {
                    let junction = Junction { own: parent, other: free, is_merge: false };
                    lines.push((junction.draw(&lanes), None));
                }
                free
            }
        };
        let mut past = lanes[own].take().map_or_else(Vec::new, |lane| [lane.past, vec![lane.term]].concat());
        past.retain(|term| *term != vertex.term);
        lanes[own] = Some(Lane { term: vertex.term.clone(), seq: vertex.seq, past });
        for other in vertex.merged.iter().filter_map(|term| of(&lanes, term)).filter(|other| *other != own) {
            lines.push((Junction { own, other, is_merge: true }.draw(&lanes), None));
        }
        for merged in &vertex.merged {
            if let Some(other) = of(&lanes, merged).filter(|other| *other != own) {
                lanes[other] = None;
            }
        }
        let cells = lanes.iter().enumerate().map(|(lane, is)| match is {
            _ if lane == own => "● ",
            Some(_) => "│ ",
            None => "  ",
        });
        lines.push((cells.collect::<String>().trim_end().to_owned(), Some(at)));
        end_lanes(&mut lanes, &vertices[at + 1..]);
    }
    lines
}

/// Ends the lanes that no later snapshot continues, which would otherwise suggest that their primary is still
/// running.
fn end_lanes(lanes: &mut [Option<Lane>], later: &[Vertex]) {
    let has = |lane: &Lane, term: &String| lane.term == *term || lane.past.contains(term);
    // A term's origin matters only until its first snapshot is drawn.
    let begun: Vec<bool> =
        later.iter().map(|vertex| lanes.iter().flatten().any(|lane| has(lane, &vertex.term))).collect();
    for lane in lanes {
        let continues = |own: &Lane| {
            later.iter().zip(&begun).any(|(vertex, is_begun)| {
                let from = vertex.origin.iter().map(|(term, _)| term).filter(|_| !is_begun);
                from.chain(&vertex.merged).chain([&vertex.term]).any(|term| has(own, term))
            })
        };
        if lane.as_ref().is_some_and(|own| !continues(own)) {
            *lane = None;
        }
    }
}

impl Junction {
    fn draw(&self, lanes: &[Option<Lane>]) -> String {
        let Self { own, other, is_merge } = *self;
        let is_right = other > own;
        let between = own.min(other)..own.max(other);
        let cell = |lane: usize| match (lane, is_right, is_merge) {
            (lane, true, _) if lane == own => "├─",
            (lane, false, _) if lane == own => "┤ ",
            (lane, true, false) if lane == other => "╮ ",
            (lane, true, true) if lane == other => "╯ ",
            (lane, false, _) if lane == other => "╰─",
            (lane, ..) if between.contains(&lane) => {
                if lanes[lane].is_some() {
                    "┼─"
                } else {
                    "──"
                }
            }
            (lane, ..) if lanes[lane].is_some() => "│ ",
            _ => "  ",
        };
        (0..lanes.len()).map(cell).collect::<String>().trim_end().to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vertex(term: &str, seq: u64, origin: Option<(&str, u64)>, merged: &[&str]) -> Vertex {
        let origin = origin.map(|(term, seq)| (term.to_owned(), seq));
        let merged = merged.iter().map(|term| (*term).to_owned()).collect();
        Vertex { term: term.to_owned(), seq, origin, merged }
    }

    fn drawn(vertices: &[Vertex]) -> Vec<String> {
        let line = |(line, at): (String, Option<usize>)| match at {
            Some(at) => format!("{line} {}{}", vertices[at].term, vertices[at].seq),
            None => line,
        };
        draw(vertices).into_iter().map(line).collect()
    }

    #[test]
    fn a_clean_takeover_stays_in_one_lane() {
        let vertices =
            [vertex("a", 1, None, &[]), vertex("a", 2, None, &[]), vertex("b", 3, Some(("a", 2)), &[])];
        assert_eq!(drawn(&vertices), ["● a1", "● a2", "● b3"]);
    }

    #[test]
    fn partitioned_branches_fork_and_merge() {
        let (b, c) = (Some(("a", 1)), Some(("a", 1)));
        let vertices = [
            vertex("a", 1, None, &[]),
            vertex("b", 2, b, &[]),
            vertex("a", 2, None, &[]),
            vertex("c", 2, c, &[]),
            vertex("b", 3, b, &["a"]),
            vertex("c", 3, c, &["b"]),
            vertex("c", 4, c, &[]),
        ];
        let expected = [
            "● a1",
            "├─╮",
            "│ ● b2",
            "● │ a2",
            "├─┼─╮",
            "│ │ ● c2",
            "╰─┤ │",
            "  ● │ b3",
            "  ╰─┤",
            "    ● c3",
            "    ● c4",
        ];
        assert_eq!(drawn(&vertices), expected);
    }

    /// The first primary failed with an unreplicated snapshot, and later returned.
    #[test]
    fn unreplicated_snapshots_of_a_failed_primary_form_a_branch() {
        let b = Some(("a", 1));
        let vertices = [
            vertex("a", 1, None, &[]),
            vertex("a", 2, None, &[]),
            vertex("b", 2, b, &[]),
            vertex("b", 3, b, &["a"]),
        ];
        assert_eq!(drawn(&vertices), ["● a1", "● a2", "├─╮", "│ ● b2", "╰─┤", "  ● b3"]);
    }

    #[test]
    fn two_successors_of_one_primary_form_two_branches() {
        let origin = Some(("a", 1));
        let vertices = [vertex("a", 1, None, &[]), vertex("b", 2, origin, &[]), vertex("c", 2, origin, &[])];
        assert_eq!(drawn(&vertices), ["● a1", "● b2", "├─╮", "│ ● c2"]);
    }

    /// Regression: the lane extended to the newest snapshot, as if its primary were still running.
    #[test]
    fn an_unmerged_branch_ends_at_its_last_snapshot() {
        let b = Some(("a", 1));
        let vertices = [
            vertex("a", 1, None, &[]),
            vertex("a", 2, None, &[]),
            vertex("b", 2, b, &[]),
            vertex("a", 3, None, &[]),
            vertex("b", 3, b, &[]),
            vertex("b", 4, b, &[]),
        ];
        assert_eq!(drawn(&vertices), ["● a1", "● a2", "├─╮", "│ ● b2", "● │ a3", "  ● b3", "  ● b4"]);
    }

    /// Snapshots that a rebase dropped cannot be drawn.
    #[test]
    fn dropped_snapshots_are_omitted() {
        let vertices = [vertex("b", 9, Some(("a", 1)), &["x"]), vertex("c", 12, Some(("y", 4)), &[])];
        assert_eq!(drawn(&vertices), ["● b9", "  ● c12"]);
    }
}
