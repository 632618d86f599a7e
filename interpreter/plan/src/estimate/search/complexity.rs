//! The order of plans by simplicity. Forecasts err, and a simple plan has fewer ways to be slower than forecast or to fail.

use super::neighbours::used_ranks;
use super::space::{self, Space};
use crate::layout::Mesh;

/// The fraction of an iteration that one of the [`Complexity::details`] must save.
const DETAIL_PRICE: f64 = 0.002;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Complexity {
    pub structure: Structure,
    /// Distinct ranges and shardings, and settings other than the usual ones.
    details: usize,
}

/// The counts that a plan minimises at any cost within the tolerance. Earlier fields take precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Structure {
    /// Devices in use, rounded up to a power of two: seven with a pipeline are not simpler than eight without.
    scale: usize,
    pipelines: usize,
    /// Shardings of models beyond their first, each of which needs its weights moved.
    moves: usize,
    offloads: usize,
    /// Uses of `cp`, and of `micro`, which cannot adapt to the rows or to free memory.
    rare_settings: usize,
    devices: usize,
}

impl Complexity {
    pub fn of(space: &Space, plan: &[Mesh]) -> Complexity {
        let all = space.calls.all();
        let devices = used_ranks(plan);
        let mut structure = Structure {
            scale: devices.next_power_of_two(),
            pipelines: 0,
            moves: 0,
            offloads: 0,
            rare_settings: 0,
            devices,
        };
        let mut details = 0;

        for (index, &call) in space.model_calls.iter().enumerate() {
            let mesh = &plan[call];
            let layout = &mesh.layout;
            let earlier = || space.model_calls[..index].iter().copied();
            let is_unlike = |other: usize| !plan[other].shards_like(mesh);
            let mut of_model = earlier().filter(|other| all[*other].model == all[call].model).peekable();
            structure.pipelines += usize::from(layout.pp > 1);
            structure.moves += usize::from(of_model.peek().is_some() && of_model.all(is_unlike));
            structure.offloads += usize::from(layout.offload.is_some());
            structure.rare_settings += usize::from(layout.cp > 1) + usize::from(layout.micro.is_some());

            let usual = space::usual(space.calls, &all[call], layout);
            let weighted = [
                (2, earlier().all(|other| plan[other].ranks() != mesh.ranks())),
                (1, earlier().all(is_unlike)),
                (1, layout.tp > 1),
                (2, layout.decode.is_some()),
                (2, layout.zero != usual.zero),
                (2, layout.sp != usual.sp),
                (1, layout.recompute),
            ];
            details += weighted.iter().filter(|(_, applies)| *applies).map(|(weight, _)| weight).sum::<usize>();
        }
        Complexity { structure, details }
    }

    /// The factor on a plan's seconds when it is compared with one of the same structure.
    pub fn penalty(self) -> f64 {
        1.0 + DETAIL_PRICE * self.details as f64
    }
}
