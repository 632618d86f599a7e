//! The live passes of a training block. Those over the same prompts, of one head at one temperature and
//! asked for the same, are one pass: `win` and `lose` of a pair are branches of one tree, as the
//! responses of a group are.

use std::ops::Range;

use rlhf_kernels::cuda::nvtx;
use rlhf_lang::graph::{Forward, ForwardOutput};
use tch::Tensor;

use super::micro_batches::{self, Batching, MicroBatch, Span, Split, Turn};
use super::needed_rows::Reached;
use super::outputs::{self, Live, Numbers, Places};
use crate::batch::TokenBatch;
use crate::fault::Result;
use crate::model::{Model, ProcessGroups, RouterStats};

/// One pass through the model for one or several `logp(…)`, `value(…)` or `score(…)` of the block.
pub struct SharedPass<'a> {
    /// The first of them; the others ask for the same outputs.
    forward: &'a Forward,
    branches: Vec<Branch>,
    /// This replica's part of them.
    split: Split,
    open: Option<Live>,
    /// The numbers of the micro-batches that were differentiated on their own.
    seen: Vec<Numbers>,
}

/// A forward pass of the program, by its index, and where its numbers lie among those of the tree.
struct Branch {
    index: usize,
    places: Places,
    /// Range of the responses within each group of the tree.
    members: Range<usize>,
}

/// The numbers of the program's forward passes, each with its index.
pub type ForwardOutputs = Vec<(usize, Numbers)>;

/// The loss's gradient with respect to outputs of forward passes, each with its index.
pub type OutputGradients = Vec<(usize, ForwardOutput, Tensor)>;

/// The numbers that one micro-batch computed of one forward pass.
pub struct Piece {
    /// The index of the forward pass.
    pub forward: usize,
    /// The responses, among those that the pass reads; ascending and never empty.
    pub responses: Vec<usize>,
    pub numbers: Numbers,
}

/// Where the gradient of a micro-batch's outputs comes from.
pub enum Source<'s> {
    /// It is known for the whole minibatch.
    Known(&'s OutputGradients),
    /// It follows from the micro-batch's own numbers, and has their shapes.
    Own(&'s mut dyn FnMut(&[Piece]) -> Result<OutputGradients>),
}

/// Gradients by output, over the responses of a tree.
type ByOutput = Vec<(ForwardOutput, Tensor)>;

/// The passes of a block over what each forward pass reads.
pub fn passes<'a>(
    forwards: &'a [Forward],
    reached: &[Reached],
    groups: &ProcessGroups,
    batching: Batching,
) -> Result<Vec<SharedPass<'a>>> {
    let mut alike: Vec<Vec<usize>> = vec![];
    for (index, forward) in forwards.iter().enumerate() {
        let joins = |first: usize| {
            outputs::same_head(&forwards[first], forward)
                && reached[first].rows.prompts == reached[index].rows.prompts
        };
        match alike.iter_mut().find(|of| joins(of[0])) {
            Some(of) => of.push(index),
            None => alike.push(vec![index]),
        }
    }
    let pass = |of: Vec<usize>| SharedPass::new(&forwards[of[0]], &of, reached, groups, batching);
    alike.into_iter().map(pass).collect()
}

/// Adds the gradient of all passes to that of `model`. Returns [`RouterStats::balance`] of their tokens on all ranks, for an MoE.
pub fn backward(
    passes: &mut [SharedPass],
    model: &mut Model,
    mut source: Source,
) -> Result<Option<f64>> {
    let whole = whole(passes, model);
    let count = passes.len();
    let mut own = RouterStats::default();
    for (i, pass) in passes.iter_mut().enumerate() {
        own.merge(&pass.backward(model, &mut source, whole.as_ref(), count - 1 - i)?);
    }
    // A replica without a last pass meets the others here, before anything else is exchanged.
    model.last_backward(|_| ());
    let routing = model.config.routing.as_ref();
    Ok(routing.and_then(|routing| own.joined(&model.groups, routing.experts).balance()))
}

/// The routing of all passes' tokens, where the MoE balance loss needs it. A pass that is the only one needs no other.
fn whole(passes: &[SharedPass], model: &Model) -> Option<RouterStats> {
    model.config.balance()?;
    let routing = model.config.routing.as_ref()?;
    if let [only] = passes
        && only.is_single()
        && model.groups.is_alone()
    {
        return None;
    }
    let mut router_stats = RouterStats::default();
    for pass in passes {
        for MicroBatch { rows, span, .. } in pass.split.micro_batches() {
            let _range = nvtx::range("scoring pass");
            match span {
                Some(_) => outputs::count(model, rows, pass.forward, &mut router_stats),
                None => outputs::count(model, rows, pass.forward, &mut RouterStats::default()),
            }
        }
    }
    Some(router_stats.joined(&model.groups, routing.experts))
}

/// Numbers of all rows of a pass, of which each replica computes its part. Keeps nothing for a gradient.
pub fn score(split: &Split, model: &Model, forward: &Forward) -> Result<Numbers> {
    let mut parts = vec![];
    for MicroBatch { rows, span, .. } in split.micro_batches() {
        let _range = nvtx::range("scoring pass");
        let numbers = outputs::score(model, rows, forward);
        parts.extend(span.is_some().then_some(numbers));
    }
    gathered(split, model, forward, &parts)
}

/// The numbers of all replicas, given those of this one's micro-batches.
fn gathered(split: &Split, model: &Model, forward: &Forward, parts: &[Numbers]) -> Result<Numbers> {
    // Joining copies them, so a pass may still read its own.
    Numbers::joined(parts, model, forward)?.map(|output, numbers| {
        let all = split.among_all(output, numbers)?;
        model.groups.sum_over_rows(&all);
        Ok(all)
    })
}

impl<'a> SharedPass<'a> {
    fn new(
        forward: &'a Forward,
        of: &[usize],
        reached: &[Reached],
        groups: &ProcessGroups,
        batching: Batching,
    ) -> Result<SharedPass<'a>> {
        let parts: Vec<&TokenBatch> = of.iter().map(|i| &reached[*i].rows).collect();
        let rows = match parts[..] {
            [one] => one.clone(),
            _ => TokenBatch::side_by_side(&parts),
        };
        let (mut branches, mut before) = (vec![], 0);
        for (index, part) in of.iter().zip(&parts) {
            let own = (0..part.prompts.len()).flat_map(|p| {
                let first = p * rows.group + before;
                first..first + part.group
            });
            branches.push(Branch {
                index: *index,
                places: Places::of(&rows, own)?,
                members: before..before + part.group,
            });
            before += part.group;
        }
        Ok(SharedPass {
            forward,
            split: Split::new(&rows, forward, groups, batching)?,
            branches,
            open: None,
            seen: vec![],
        })
    }

    /// Whether one micro-batch holds it all.
    pub fn is_single(&self) -> bool {
        self.split.is_single()
    }

    /// See [`Split::has_whole_groups`].
    pub fn has_whole_groups(&self) -> bool {
        self.split.has_whole_groups
    }

    /// Its numbers, after [`backward`] with [`Source::Own`].
    pub fn seen(&self, model: &Model) -> Result<ForwardOutputs> {
        self.by_branch(gathered(&self.split, model, self.forward, &self.seen)?)
    }

    /// Runs the pass, keeping nothing for a gradient.
    pub fn score(&self, model: &Model) -> Result<ForwardOutputs> {
        self.by_branch(score(&self.split, model, self.forward)?)
    }

    /// Runs the pass's only micro-batch, so that [`SharedPass::backward`] need not run it again.
    pub fn open(&mut self, model: &Model) -> Result<ForwardOutputs> {
        let mut parts = vec![];
        if let Some(MicroBatch {
            rows,
            span,
            repeated,
        }) = self.split.micro_batches().first()
        {
            let live = self
                .open
                .insert(Live::forward(model, rows, *repeated, self.forward));
            parts.extend(span.is_some().then(|| live.numbers(model, self.forward)));
        }
        self.by_branch(gathered(&self.split, model, self.forward, &parts)?)
    }

    fn by_branch(&self, numbers: Numbers) -> Result<ForwardOutputs> {
        if let [one] = &self.branches[..] {
            return Ok(vec![(one.index, numbers)]);
        }
        let branches = self.branches.iter();
        branches
            .map(|b| Ok((b.index, numbers.select(&b.places)?)))
            .collect()
    }

    /// `later` passes of the update come after this one. Returns the routing of this rank's tokens.
    fn backward(
        &mut self,
        model: &mut Model,
        source: &mut Source,
        whole: Option<&RouterStats>,
        later: usize,
    ) -> Result<RouterStats> {
        let (batches, stages) = (self.split.micro_batches(), &model.groups.stages);
        let order = micro_batches::one_forward_one_backward(
            stages.place(),
            stages.members().len(),
            batches.len(),
        );
        let mut known = vec![];
        if let Source::Known(gradients) = source {
            let branches: Vec<_> = self.branches.iter().map(|b| (b.index, &b.places)).collect();
            for (output, all) in self.over_tree(gradients, &branches)? {
                known.push((output, self.split.among_own(output, &all)?));
            }
        }
        let mut lives: Vec<Option<Live>> = batches.iter().map(|_| self.open.take()).collect();
        let mut router_stats = RouterStats::default();
        for turn in order {
            let (Turn::Forward(i) | Turn::Backward(i)) = turn;
            let MicroBatch {
                rows,
                span,
                repeated,
            } = &batches[i];
            let live = lives[i]
                .take()
                .unwrap_or_else(|| Live::forward(model, rows, *repeated, self.forward));
            if turn == Turn::Forward(i) {
                lives[i] = Some(live);
                continue;
            }
            if let Some(own) = live.router_stats().filter(|_| span.is_some()) {
                router_stats.merge(own);
            }
            let (live, gradients) = match (span, &mut *source) {
                // A filler has no part in the program's loss, nor in the balance loss.
                (None, _) => (live.part_of(Some(&RouterStats::default())), vec![]),
                (Some(span), Source::Known(_)) => {
                    let own = known
                        .iter()
                        .map(|(output, all)| Ok((*output, span.of(*output, all)?)));
                    (live.part_of(whole), own.collect::<Result<_>>()?)
                }
                (Some(span), Source::Own(differentiate)) => {
                    let numbers = live.numbers(model, self.forward);
                    let gradients = self.differentiate(rows, span, &numbers, differentiate)?;
                    self.seen.push(numbers);
                    (live.part_of(whole), gradients)
                }
            };
            let backward = |model: &mut Model| {
                live.backward(model, |output| {
                    Some(
                        gradients
                            .iter()
                            .find(|(o, _)| *o == output)?
                            .1
                            .shallow_clone(),
                    )
                })
            };
            if later == 0 && i + 1 == batches.len() {
                model.last_backward(backward)
            } else {
                backward(model)
            }
        }
        Ok(router_stats)
    }

    /// The gradient of a micro-batch's `numbers`, from the loss of its branches' pieces.
    fn differentiate(
        &self,
        rows: &TokenBatch,
        span: &Span,
        numbers: &Numbers,
        differentiate: &mut dyn FnMut(&[Piece]) -> Result<OutputGradients>,
    ) -> Result<ByOutput> {
        let _range = nvtx::range("loss");
        let (mut pieces, mut places) = (vec![], vec![]);
        for Branch { index, members, .. } in &self.branches {
            let located = span
                .responses
                .clone()
                .map(|r| self.split.locate(r))
                .enumerate();
            let (here, responses): (Vec<usize>, Vec<usize>) = located
                .filter(|(_, (_, member))| members.contains(member))
                .map(|(here, (prompt, member))| {
                    (here, prompt * members.len() + member - members.start)
                })
                .unzip();
            if responses.is_empty() {
                continue;
            }
            let own = Places::of(rows, here.into_iter())?;
            pieces.push(Piece {
                forward: *index,
                responses,
                numbers: numbers.select(&own)?,
            });
            places.push((*index, own));
        }
        let branches: Vec<_> = places.iter().map(|(index, own)| (*index, own)).collect();
        self.over_tree(&differentiate(&pieces)?, &branches)
    }

    /// The gradients of these branches, each with its places, in the order of the tree. An output without any is left out.
    fn over_tree(
        &self,
        gradients: &OutputGradients,
        branches: &[(usize, &Places)],
    ) -> Result<ByOutput> {
        let mut all: ByOutput = vec![];
        for (index, output, gradient) in gradients {
            let Some((_, places)) = branches.iter().find(|(branch, _)| branch == index) else {
                continue;
            };
            let own = match self.branches.len() {
                1 => gradient.shallow_clone(),
                _ => places.among_all(*output, gradient)?,
            };
            match all.iter_mut().find(|(known, _)| known == output) {
                Some((_, sum)) => *sum += own,
                None => all.push((*output, own)),
            }
        }
        Ok(all)
    }
}
