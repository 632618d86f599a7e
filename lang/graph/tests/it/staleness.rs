//! The slices of a response that is sampled over several iterations.

use rlhf_graph::Staleness;

#[test]
fn slice_of_agrees_with_slice_end() {
    for (oldest, limit) in [(3, 16), (2, 7), (5, 3), (0, 4)] {
        let stale = Staleness { newest: 0, oldest };
        for position in 0..limit {
            let first = (0..=oldest).find(|slice| stale.slice_end(*slice, limit) > position);
            assert_eq!(first, Some(stale.slice_of(position, limit)));
        }
    }
}
