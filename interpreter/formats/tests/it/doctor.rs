//! The fallbacks that follow from the findings of `rlhf doctor`.

use rlhf_formats::doctor::Verdict::{Agrees, Hung, Slower, Unchecked, Unused};
use rlhf_formats::doctor::{Finding, Reason, Verdict, fallbacks};

#[test]
fn fast_path_is_disabled_by_any_fault_but_not_by_one_slower_result() {
    let reason = |verdicts: [Verdict; 2]| {
        let findings =
            verdicts.map(|verdict| Finding { fast_path: Some("norm".into()), verdict, ..Finding::default() });
        fallbacks(&findings).get("norm").copied()
    };
    assert_eq!(reason([Agrees, Hung]), Some(Reason::Faulty));
    assert_eq!(reason([Unused, Slower]), Some(Reason::Slower));
    assert_eq!(reason([Agrees, Slower]), None);
    assert_eq!(reason([Unchecked, Unused]), None);
}
