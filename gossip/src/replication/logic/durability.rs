/// The number of node losses that a pack survives, given `whole` complete copies and `fragments` other nodes with
/// distinct fragments, of which any `needed` rebuild it. `None` if it cannot be rebuilt now.
///
/// The worst case loses all complete copies first, then fragments until `needed - 1` remain.
#[must_use]
pub fn level(needed: usize, whole: usize, fragments: usize) -> Option<usize> {
    let by_whole = whole.checked_sub(1);
    let by_fragments = if fragments >= needed { (whole + fragments).checked_sub(needed) } else { None };
    by_whole.max(by_fragments)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tries every set of losses.
    fn level_by_brute_force(needed: usize, whole: usize, fragments: usize) -> Option<usize> {
        let nodes = whole + fragments;
        let survives = |lost: u32| {
            let left = |from: usize, to: usize| (from..to).filter(|node| lost >> node & 1 == 0).count();
            left(0, whole) > 0 || left(whole, nodes) >= needed
        };
        let all = |losses: usize| {
            (0..1_u32 << nodes).filter(|lost| lost.count_ones() as usize == losses).all(survives)
        };
        (0..nodes).take_while(|losses| all(*losses)).last()
    }

    #[test]
    fn level_matches_brute_force() {
        for needed in 1..5 {
            for whole in 0..5 {
                for fragments in 0..7 {
                    let expected = level_by_brute_force(needed, whole, fragments);
                    assert_eq!(level(needed, whole, fragments), expected, "{needed} {whole} {fragments}");
                }
            }
        }
    }
}
