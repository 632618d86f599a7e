//! The score that stands in for a failed call, and whether it makes failing pay.

use rlhf_graph::{Const, Reward};

/// The value of `otherwise:` in one batch.
pub(super) struct Substitute {
    pub value: f64,
    /// The number of scored responses that are worse off than a failed one.
    pub outranked: usize,
}

impl Substitute {
    /// The substitute beside the `scores` of the calls that succeeded. Without any, `worst` is that of earlier batches,
    /// which may be NaN to leave the responses unscored.
    pub fn among(reward: &Reward, scores: &[f64], earlier_worst: f64) -> Substitute {
        let declared = reward.otherwise.as_ref().and_then(Const::number).unwrap_or(0.0);
        // Under a negative weight, the highest score is the worst.
        let weighted = |score: &f64| reward.options.weight.unwrap_or(1.0) * score;
        let worse = scores.iter().copied().filter(|score| weighted(score) < weighted(&declared));

        if reward.options.fails_as_worst {
            let worst = worse.min_by(|a, b| weighted(a).total_cmp(&weighted(b)));
            let value = if scores.is_empty() { earlier_worst } else { worst.unwrap_or(declared) };
            Substitute { value, outranked: 0 }
        } else {
            Substitute { value: declared, outranked: worse.count() }
        }
    }

    /// The end of the warning about failed calls.
    pub fn describe(&self, reward: &Reward, declared: &Const) -> String {
        match self.outranked {
            0 if self.value.is_nan() => "left unscored, since there is no worst score yet".into(),
            0 if declared.number().is_some_and(|declared| declared != self.value) => {
                format!("the worst score, {}, used", rlhf_graph::display::number::number(self.value))
            }
            0 => format!("`otherwise: {declared}` used"),
            outranked if !reward.options.is_score => format!(
                "`otherwise: {declared}` used, which is above {outranked} of the scored responses; unless lower is \
                 better, failing pays, and `otherwise: worst` ranks a failure last"
            ),
            outranked => format!(
                "`otherwise: {declared}` used, which outranks {outranked} of the scored responses, so failing pays; \
                 `{}.otherwise=worst` ranks a failure last",
                reward.name
            ),
        }
    }
}
