//! The live passes of a training block. Those over the same prompts, of one head at one temperature and
//! asked for the same, are one pass: `win` and `lose` of a pair are branches of one tree, as the
//! responses of a group are.

use rlhf_lang::graph::{Forward, ForwardOutput};
use tch::Tensor;

use super::micro_batches::{self, Budget, Round, Split, Turn};
use super::needed_rows::Reached;
use super::outputs::{self, Live, Numbers, Places};
use crate::batch::Rows;
use crate::fault::Result;
use crate::model::{Model, Peers, Spread};

/// One pass through the model for one or several `logp(…)`, `value(…)` or `score(…)` of the block.
pub struct SharedPass<'a> {
    /// The first of them; the others ask for the same outputs.
    forward: &'a Forward,
    branches: Vec<Branch>,
    /// What of them this replica computes.
    split: Split,
    open: Option<Live>,
    /// The numbers of the micro-batches that had slopes of their own.
    seen: Vec<Numbers>,
}

/// A forward pass of the program, by its index, and where its numbers lie among those of the tree.
struct Branch {
    index: usize,
    places: Places,
}

/// The numbers of the program's forward passes, each with its index.
pub type Found = Vec<(usize, Numbers)>;

/// The loss's gradient with respect to outputs of forward passes, each with its index.
pub type Slopes = Vec<(usize, ForwardOutput, Tensor)>;

/// Where the slopes of a micro-batch come from.
pub enum Source<'s> {
    /// They are known for the whole minibatch.
    Known(&'s Slopes),
    /// From the loss of its own numbers, with zeros for all others.
    Own(&'s mut dyn FnMut(Found) -> Result<Slopes>),
}

/// The passes of a block over what each forward pass reads.
pub fn passes<'a>(
    forwards: &'a [Forward],
    reached: &[Reached],
    peers: &Peers,
    budget: Budget,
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
    let pass = |of: Vec<usize>| SharedPass::new(&forwards[of[0]], &of, reached, peers, budget);
    alike.into_iter().map(pass).collect()
}

/// Adds the gradient of all passes to that of `model`.
pub fn backward(passes: &mut [SharedPass], model: &mut Model, mut source: Source) -> Result<()> {
    let whole = whole(passes, model);
    let count = passes.len();
    for (i, pass) in passes.iter_mut().enumerate() {
        pass.backward(model, &mut source, whole.as_ref(), count - 1 - i)?;
    }
    // A replica without a last pass meets the others here, before anything else is exchanged.
    model.last_backward(|_| ());
    Ok(())
}

/// Where the tokens of all passes go, if the loss has a part that looks at all of them: the balance of
/// a mixture of experts. A pass that is the only one needs no other.
fn whole(passes: &[SharedPass], model: &Model) -> Option<Spread> {
    model.config.balance()?;
    let routing = model.config.routing.as_ref()?;
    if let [only] = passes
        && only.is_single()
        && model.peers.is_alone()
    {
        return None;
    }
    let mut spread = Spread::default();
    for pass in passes {
        for round in pass.split.rounds() {
            match round {
                Round::Own { rows, .. } => outputs::count(model, rows, pass.forward, &mut spread),
                Round::Along { rows } => {
                    outputs::count(model, rows, pass.forward, &mut Spread::default());
                }
            }
        }
    }
    Some(spread.joined(&model.peers, routing.experts))
}

/// Numbers of all rows of a pass, of which each replica computes its part. Keeps nothing for a gradient.
pub fn score(split: &Split, model: &Model, forward: &Forward) -> Result<Numbers> {
    if model.peers.is_alone() {
        return Ok(outputs::score(model, split.own(), forward));
    }
    let mut parts = vec![];
    for round in split.rounds() {
        match round {
            Round::Own { rows, .. } => parts.push(outputs::score(model, rows, forward)),
            Round::Along { rows } => drop(outputs::score(model, rows, forward)),
        }
    }
    gathered(split, model, Numbers::joined(&parts, model, forward)?)
}

/// What all replicas have computed, each its part.
fn gathered(split: &Split, model: &Model, own: Numbers) -> Result<Numbers> {
    own.map(|output, numbers| {
        // A copy, since the pass may still read its own.
        let all = split.among_all(output, numbers)?.copy();
        model.peers.among_rows(&all);
        Ok(all)
    })
}

impl<'a> SharedPass<'a> {
    fn new(
        forward: &'a Forward,
        of: &[usize],
        reached: &[Reached],
        peers: &Peers,
        budget: Budget,
    ) -> Result<SharedPass<'a>> {
        let parts: Vec<&Rows> = of.iter().map(|i| &reached[*i].rows).collect();
        let rows = match parts[..] {
            [one] => one.clone(),
            _ => Rows::side_by_side(&parts),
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
            });
            before += part.group;
        }
        Ok(SharedPass {
            forward,
            split: Split::new(&rows, peers, budget)?,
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

    /// What stands for its numbers until they are computed.
    pub fn zeros(&self, model: &Model) -> Result<Found> {
        self.among_zeros(
            &outputs::none(model, self.forward),
            &Places::of(self.split.own(), 0..0)?,
        )
    }

    /// Its numbers, after [`backward`] with [`Source::Own`].
    pub fn seen(&self, model: &Model) -> Result<Found> {
        self.by_branch(gathered(
            &self.split,
            model,
            Numbers::joined(&self.seen, model, self.forward)?,
        )?)
    }

    /// Runs the pass, keeping nothing for a gradient.
    pub fn score(&self, model: &Model) -> Result<Found> {
        self.by_branch(score(&self.split, model, self.forward)?)
    }

    /// Runs the pass in one piece, so that [`SharedPass::backward`] need not run it again.
    pub fn open(&mut self, model: &Model) -> Result<Found> {
        let numbers = match self.split.rounds().last() {
            Some(Round::Along { rows }) => {
                // Kept for the way back, on which its slopes are 0.
                self.open = Some(Live::forward(model, rows, self.forward));
                outputs::none(model, self.forward)
            }
            _ => {
                let live = Live::forward(model, self.split.own(), self.forward);
                let numbers = live.numbers(model, self.forward);
                self.open = Some(live);
                numbers
            }
        };
        self.by_branch(gathered(&self.split, model, numbers)?)
    }

    fn by_branch(&self, numbers: Numbers) -> Result<Found> {
        if let [one] = &self.branches[..] {
            return Ok(vec![(one.index, numbers)]);
        }
        let branches = self.branches.iter();
        branches
            .map(|b| Ok((b.index, numbers.select(&b.places)?)))
            .collect()
    }

    /// Numbers of some of this replica's responses among those of all rows.
    fn among_zeros(&self, numbers: &Numbers, places: &Places) -> Result<Found> {
        self.by_branch(numbers.map(|output, own| {
            self.split
                .among_all(output, &places.among_all(output, own)?)
        })?)
    }

    /// `later` passes of the update come after this one.
    fn backward(
        &mut self,
        model: &mut Model,
        source: &mut Source,
        whole: Option<&Spread>,
        later: usize,
    ) -> Result<()> {
        let (rounds, stages) = (self.split.rounds(), &model.peers.stages);
        let order = micro_batches::one_forward_one_backward(
            stages.place(),
            stages.members().len(),
            rounds.len(),
        );
        let mut own = match source {
            Source::Known(slopes) => self.own_slopes(slopes)?,
            Source::Own(_) => vec![],
        };
        let mut lives: Vec<Option<Live>> = rounds.iter().map(|_| self.open.take()).collect();
        for turn in order {
            let (Turn::Forward(i) | Turn::Backward(i)) = turn;
            let (Round::Own { rows, .. } | Round::Along { rows }) = &rounds[i];
            let live = lives[i]
                .take()
                .unwrap_or_else(|| Live::forward(model, rows, self.forward));
            if turn == Turn::Forward(i) {
                lives[i] = Some(live);
                continue;
            }
            // One that only goes along has no slopes.
            let mut slopes = vec![];
            if let Round::Own { first, end, .. } = rounds[i] {
                let places = Places::of(self.split.own(), first..end)?;
                if let Source::Own(differentiate) = source {
                    let numbers = live.numbers(model, self.forward);
                    own = self.own_slopes(&differentiate(self.among_zeros(&numbers, &places)?)?)?;
                    self.seen.push(numbers);
                }
                for (output, all) in &own {
                    slopes.push((*output, places.among_these(*output, all)?));
                }
            }
            let backward = |model: &mut Model| {
                live.part_of(whole).backward(model, |output| {
                    Some(slopes.iter().find(|(o, _)| *o == output)?.1.shallow_clone())
                })
            };
            if later == 0 && i + 1 == rounds.len() {
                model.last_backward(backward)
            } else {
                backward(model)
            }
        }
        Ok(())
    }

    /// The slopes of this replica's rows, by output.
    fn own_slopes(&self, slopes: &Slopes) -> Result<Vec<(ForwardOutput, Tensor)>> {
        let mut own = vec![];
        for output in outputs::outputs(self.forward) {
            if let Some(all) = self.slope(output, slopes)? {
                own.push((output, self.split.among_own(output, &all)?));
            }
        }
        Ok(own)
    }

    /// The slopes of one output in the order of the tree; none where the loss has none.
    fn slope(&self, output: ForwardOutput, slopes: &Slopes) -> Result<Option<Tensor>> {
        let of = |index| {
            Some(
                slopes
                    .iter()
                    .find(|(i, o, _)| (*i, *o) == (index, output))?
                    .2
                    .shallow_clone(),
            )
        };
        if let [one] = &self.branches[..] {
            return Ok(of(one.index));
        }
        let mut all: Option<Tensor> = None;
        for branch in &self.branches {
            let Some(d) = of(branch.index) else {
                continue;
            };
            let own = branch.places.among_all(output, &d)?;
            all = Some(match all {
                Some(others) => others + own,
                None => own,
            });
        }
        Ok(all)
    }
}
