//! The settings of a call beside its degrees of parallelism. Most trade time for memory.

use crate::estimate::memory;
use crate::estimate::simulate::{Call, Calls};
use crate::estimate::work::Work;
use crate::layout::{Layout, Mesh, Offload};

/// The largest `decode`.
pub const MAX_DECODE: usize = 1024;
/// The values of `decode` that are tried beside the default.
const DECODE: [usize; 7] = [8, 32, 128, 384, 512, 768, MAX_DECODE];
/// The values of `micro` that are tried beside a whole batch.
const MICRO: [usize; 12] = [1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 64, 128];
/// The fraction by which the longest row may exceed the mean for a `micro` above 1.
const MAX_EXCESS_FOR_MICRO: f64 = 0.05;

/// A field of a [`Layout`] with a value.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Setting {
    Zero(u8),
    Recompute(bool),
    Offload(Option<Offload>),
    Sp(bool),
    Micro(Option<usize>),
    Decode(Option<usize>),
}

impl Setting {
    /// The layout with this setting, as far as its degrees of parallelism give it a meaning.
    pub fn applied(self, layout: Layout) -> Layout {
        match self {
            Setting::Zero(zero) => Layout { zero: if layout.dp > 1 { zero } else { 0 }, ..layout },
            Setting::Recompute(recompute) => Layout { recompute, ..layout },
            Setting::Offload(offload) => Layout { offload, ..layout },
            Setting::Sp(sp) => Layout { sp: sp && layout.tp > 1, ..layout },
            Setting::Micro(micro) => Layout { micro, ..layout },
            Setting::Decode(decode) => Layout { decode, ..layout },
        }
    }
}

/// The settings that the calls of a program can have.
pub struct Settings<'c> {
    calls: &'c Calls<'c>,
    /// The values of each field that has several, by call.
    pub choices: Vec<Vec<Vec<Setting>>>,
    /// By call, the calls that can share weights with it, itself included: those of its model, or of its LoRA base.
    pub relatives: Vec<Vec<usize>>,
}

impl<'c> Settings<'c> {
    pub fn new(calls: &'c Calls<'c>) -> Settings<'c> {
        let workload = &calls.costs.workload;
        let base = |call: &Call| {
            let model = call.model.filter(|model| memory::has_frozen_base(workload, *model))?;
            Some(std::ptr::from_ref(workload.graph.head(model)))
        };
        let relatives = |call: &Call| {
            let is_related =
                |other: &Call| other.model == call.model || (base(call).is_some() && base(other) == base(call));
            (0..calls.all().len()).filter(|other| is_related(&calls.all()[*other])).collect()
        };

        Settings {
            calls,
            choices: calls.all().iter().map(|call| choices(calls, call)).collect(),
            relatives: calls.all().iter().map(relatives).collect(),
        }
    }

    pub fn allows(&self, call: usize, setting: Setting) -> bool {
        self.choices[call].iter().any(|values| values.contains(&setting))
    }

    /// The calls that share weights with `call` under a plan, itself included.
    pub fn sharers(&self, plan: &[Mesh], call: usize) -> impl Iterator<Item = usize> {
        self.relatives[call].iter().copied().filter(move |other| plan[*other].shards_like(&plan[call]))
    }

    /// A plan with one setting changed. Calls that share weights keep doing so.
    pub fn with(&self, plan: &[Mesh], call: usize, setting: Setting) -> Vec<Mesh> {
        let mut changed = plan.to_vec();
        let layout = setting.applied(plan[call].layout);
        changed[call].layout = layout;

        if !changed[call].shards_like(&plan[call]) {
            for other in self.sharers(plan, call).filter(|other| *other != call) {
                let unsharded = u8::from(self.allows(other, Setting::Zero(1)));
                changed[other].layout.zero = if layout.zero == 3 { 3 } else { unsharded };
            }
        }
        self.reconciled(changed)
    }

    /// Derives what is not chosen freely. A reward runs beside its sampling call, and only the
    /// [owner](Settings::owner) of a weight copy says whether it is offloaded.
    pub fn reconciled(&self, mut plan: Vec<Mesh>) -> Vec<Mesh> {
        for call in 0..plan.len() {
            let owner = self.owner(&plan, call);
            if let Some(mesh) = self.calls.following(call, &plan) {
                plan[call] = mesh;
            } else if owner != call && !self.calls.all()[call].trains() {
                plan[call].layout.offload = None;
            }
        }
        plan
    }

    /// The call that trains the weight copy of `call`, or else its first reader.
    fn owner(&self, plan: &[Mesh], call: usize) -> usize {
        let all = self.calls.all();
        let has_copy = |other: &usize| all[*other].model == all[call].model && all[*other].late == all[call].late;
        self.sharers(plan, call).filter(has_copy).min_by_key(|other| !all[*other].trains()).unwrap_or(call)
    }

    /// The changes that usually lower a plan's memory on the devices, each with its call.
    pub fn savings(&self, plan: &[Mesh]) -> Vec<(usize, Setting)> {
        let all = self.calls.all();
        let mut savings = vec![];
        for (call, Mesh { layout, .. }) in plan.iter().enumerate() {
            let is_owner = self.owner(plan, call) == call;
            // Sampling gathers the weights beside their shards.
            let is_sampled = self.sharers(plan, call).any(|other| matches!(all[other].work, Work::Generate(_)));
            let offload = if all[call].trains() { Offload::Optimizer } else { Offload::Host };
            let candidates = [
                (layout.micro.is_some_and(|rows| rows > 1), Setting::Micro(None)),
                (layout.decode.is_some_and(|rows| rows as u64 > memory::DECODING_ROWS), Setting::Decode(None)),
                (!layout.recompute, Setting::Recompute(true)),
                (layout.dp > 1 && layout.zero < 2, Setting::Zero(2)),
                (layout.dp > 1 && layout.zero < 3 && is_owner && !is_sampled, Setting::Zero(3)),
                (layout.offload != Some(offload) && is_owner, Setting::Offload(Some(offload))),
            ];
            let possible = candidates.into_iter().filter(|(saves, setting)| *saves && self.allows(call, *setting));
            savings.extend(possible.map(|(_, setting)| (call, setting)));
        }
        savings
    }

    /// A plan with several settings changed.
    pub fn with_all(&self, plan: &[Mesh], changes: impl IntoIterator<Item = (usize, Setting)>) -> Vec<Mesh> {
        changes.into_iter().fold(plan.to_vec(), |plan, (call, setting)| self.with(&plan, call, setting))
    }
}

/// The values of each field that has several for a call.
fn choices(calls: &Calls, call: &Call) -> Vec<Vec<Setting>> {
    let workload = &calls.costs.workload;
    let (Some(model), Work::Generate(batch) | Work::Score(batch, _) | Work::Train(batch, ..)) = (call.model, call.work)
    else {
        return vec![];
    };
    let is_gpu = !calls.costs.cluster.device.is_host();

    let has_effect = |zero: &u8| workload.layout(model, &Layout { zero: *zero, ..Layout::default() }).zero == *zero;
    let stages = (0..=3).filter(|zero| call.trains() || matches!(zero, 0 | 3)).filter(has_effect);
    let mut choices: Vec<Vec<Setting>> = vec![stages.map(Setting::Zero).collect()];
    if call.trains() {
        choices.push([false, true].map(Setting::Recompute).into());
    }

    let mut offloads = vec![None];
    if is_gpu && call.trains() {
        offloads.push(Some(Offload::Optimizer));
    }
    if is_gpu && !memory::has_frozen_base(workload, model) {
        offloads.push(Some(Offload::Host));
    }
    choices.push(offloads.into_iter().map(Setting::Offload).collect());

    let whole = batch.prompts.max(1.0) as usize;
    match call.work {
        Work::Generate(_) if is_gpu => {
            choices.push(DECODE.map(Some).into_iter().chain([None]).map(Setting::Decode).collect())
        }
        _ if is_gpu => {
            // `micro` counts rows, so a pass could hold several long ones, and memory is counted for only one.
            let row_tokens = batch.prompt + batch.group * batch.response;
            let has_even_rows = workload.prompt_excess(call.node) <= MAX_EXCESS_FOR_MICRO * row_tokens;
            let sizes = MICRO.into_iter().filter(|rows| *rows < whole).chain([whole]);
            let sizes = sizes.filter(|rows| has_even_rows || *rows == 1);
            choices.push(sizes.map(Some).chain([None]).map(Setting::Micro).collect());
            choices.push([false, true].map(Setting::Sp).into());
        }
        // Larger passes are no faster on a CPU, but a whole minibatch avoids the extra forward pass of a coupled loss.
        Work::Train(..) if workload.limits.extra_forwards > 0.0 => {
            choices.push([None, Some(whole)].map(Setting::Micro).into())
        }
        _ => {}
    }

    choices.retain(|values| values.len() > 1);
    choices
}
