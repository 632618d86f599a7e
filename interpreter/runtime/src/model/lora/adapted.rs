//! A part of a model with adapters: the terms that its passes add to the frozen base, the way of their gradients to the
//! adapters, and the weights that both are together.

use std::cell::RefCell;
use std::collections::HashMap;
use std::path::Path;
use std::rc::Rc;

use rlhf_comm::Combine;
use tch::{Device, Kind, Tensor};

use crate::fault::Result;
use crate::model::lora::adapters::{AdapterMap, Adapters, Target};
use crate::model::lora::merge_loss::MergeLoss;
use crate::model::lora::peft::PeftAdapter;
use crate::model::ops::linear::Term;
use crate::model::ops::wide;
use crate::model::parallel::zero::{Storage, length};
use crate::model::params::extent::Replication;
use crate::model::params::map::ParameterMap;
use crate::model::params::weights::{Cursor, Parameter, Slot};
use crate::model::{Config, Dtype, LoraConfig, Model, WeightInit, unwind_if_lost};

/// Adapters, and what a part of the model computes with of them.
#[derive(Debug)]
pub(crate) struct LocalAdapters {
    pub(crate) adapters: Adapters,
    /// The terms of this part, then the head of a scalar model, in the model's type. A gradient has the same order.
    pub(crate) working: Tensor,
    /// A and B of each projection's term there, by the projection's offset.
    terms: HashMap<i64, [Slot; 2]>,
    pub(crate) head: Option<Slot>,
    links: Vec<Link>,
    /// Which target a parameter is, by its name.
    targets: HashMap<String, usize>,
}

/// A rectangle of the adapters, and where it lies among what is computed with.
#[derive(Debug)]
struct Link {
    numbers: Rectangle,
    working: Rectangle,
    scale: f64,
    /// Of ranks with equal gradients only one counts.
    counted: bool,
}

#[derive(Debug)]
struct Rectangle {
    of: Slot,
    /// The first row and column.
    corner: [i64; 2],
    size: [i64; 2],
}

impl Rectangle {
    fn view(&self, flat: &Tensor) -> Tensor {
        self.of
            .view(flat)
            .narrow(0, self.corner[0], self.size[0])
            .narrow(1, self.corner[1], self.size[1])
    }
}

impl Link {
    /// `size` rows and columns from a corner of each of two matrices.
    fn new(
        numbers: (&Slot, [i64; 2]),
        working: (&Slot, [i64; 2]),
        size: [i64; 2],
        scale: f64,
        of: &Parameter,
    ) -> Link {
        let rectangle = |(of, corner): (&Slot, _)| Rectangle {
            of: of.clone(),
            corner,
            size,
        };
        let rows = &of.extent.rows[0];
        Link {
            numbers: rectangle(numbers),
            working: rectangle(working),
            scale,
            counted: rows.held != Replication::Alike || rows.counted,
        }
    }
}

impl LocalAdapters {
    fn new(adapters: Adapters, layout: &ParameterMap, like: (Kind, Device)) -> LocalAdapters {
        let map = &adapters.map;
        let targets: HashMap<String, usize> = map
            .targets
            .iter()
            .map(|target| target.weight.clone())
            .zip(0..)
            .collect();
        let matrices = RefCell::new(vec![]);
        for layer in &layout.weights.layers {
            layer.map(&|_| (), &|slot, stacked| {
                matrices.borrow_mut().push((slot, stacked))
            });
        }
        let (mut cursor, mut terms, mut links) = (Cursor(0), HashMap::new(), vec![]);
        for (slot, stacked) in matrices.into_inner() {
            let row = |p: &Parameter| (p.slot.offset - slot.offset) / slot.shape[1];
            let mut experts = vec![vec![]; stacked as usize];
            for parameter in layout.within(slot) {
                if let Some(target) = targets.get(&parameter.name) {
                    experts[(row(parameter) * stacked / slot.shape[0]) as usize]
                        .push((parameter, &map.targets[*target]));
                }
            }
            let ranks = map.rank * experts.iter().map(Vec::len).max().unwrap_or(0) as i64;
            if ranks == 0 {
                continue;
            }
            let term = [[stacked * ranks, slot.shape[1]], [slot.shape[0], ranks]]
                .map(|shape| cursor.slot(&shape));
            for (e, modules) in (0..).zip(experts) {
                for (i, (parameter, target)) in (0..).zip(modules) {
                    links.extend(module_links(
                        map,
                        (parameter, target),
                        &term,
                        e * ranks + i * map.rank,
                        [row(parameter), i * map.rank],
                    ));
                }
            }
            terms.insert(slot.offset, term);
        }
        let head = map
            .head
            .as_ref()
            .zip(scalar_head(layout))
            .map(|(numbers, parameter)| {
                let working = cursor.slot(&numbers.shape);
                links.push(Link::new(
                    (numbers, [0, 0]),
                    (&working, [0, 0]),
                    [1, numbers.shape[1]],
                    1.0,
                    parameter,
                ));
                working
            });
        LocalAdapters {
            working: Tensor::zeros([cursor.0], like),
            adapters,
            terms,
            head,
            links,
            targets,
        }
    }

    /// The term of the projection at a slot, in a buffer of the order of [`LocalAdapters::working`].
    pub(crate) fn term(&self, slot: &Slot, buffer: &Tensor) -> Option<Term> {
        let [a, b] = self.terms.get(&slot.offset)?;
        Some(Term {
            a: a.view(buffer),
            b: b.view(buffer),
        })
    }

    /// Follows a change of the adapters, in place: recorded steps of decoding stay valid.
    pub(crate) fn refresh(&self) {
        for link in &self.links {
            link.working
                .view(&self.working)
                .copy_(&(link.numbers.view(&self.adapters.numbers) * link.scale));
        }
    }
}

/// The links of one module, whose A begins at a row of the term's and whose B at a corner of it.
fn module_links(
    map: &AdapterMap,
    (parameter, target): (&Parameter, &Target),
    [a, b]: &[Slot; 2],
    first: i64,
    mut corner: [i64; 2],
) -> Vec<Link> {
    let columns = &parameter.extent.columns;
    let mut links = vec![Link::new(
        (&target.a, [0, columns.start]),
        (a, [first, 0]),
        [map.rank, length(columns)],
        1.0,
        parameter,
    )];
    for rows in &parameter.extent.rows {
        let count = length(&rows.range);
        links.push(Link::new(
            (&target.b, [rows.range.start, 0]),
            (b, corner),
            [count, map.rank],
            map.scale(),
            parameter,
        ));
        corner[0] += count;
    }
    links
}

/// The head of a scalar model, where this part has it.
fn scalar_head(layout: &ParameterMap) -> Option<&Parameter> {
    layout.within(&layout.weights.head).first()
}

impl Model {
    /// Puts new adapters on this part of a model of shape `whole`; see [`AdapterMap::new`]. From here on only they are
    /// trained. All ranks of the mesh take part.
    pub fn adapt(&mut self, whole: &Config, lora: &LoraConfig, draws: &WeightInit) -> Result<()> {
        let map = AdapterMap::new(whole, lora, draws.model)?;
        let numbers = Tensor::zeros([map.count], (wide(self.flat.kind()), self.device()));
        if let Some(head) = &map.head {
            let mut head = head.view(&numbers);
            if self.shard.is_last() {
                head.copy_(&self.weights.head);
            }
            unwind_if_lost(self.groups.stages.all_reduce(&head, Combine::Sum));
        }
        let adapters = map.over(numbers);
        adapters.draw(draws);
        self.attach(adapters);
        Ok(())
    }

    /// Gives new adapters the values of the PEFT adapter in `dir`, which must fit: see [`rlhf_checkpoint::continuation`]. The
    /// model is that adapter's [unmerged](crate::model::Checkpoint::unmerged) base.
    pub fn continue_from(&mut self, dir: &Path) -> Result<()> {
        if let Some(adapted) = &self.adapted {
            PeftAdapter::open(dir, &adapted.adapters.map.whole)?.continue_in(&adapted.adapters)?;
            adapted.refresh();
        }
        Ok(())
    }

    /// Puts the PEFT adapter in `dir` beside its base, for a model that nothing trains. It computes what [`Model::adapt`] and
    /// [`Model::continue_from`] begin with, and its device holds only the terms of this part.
    pub fn adapt_frozen(
        &mut self,
        whole: &Config,
        lora: &LoraConfig,
        model: &str,
        dir: &Path,
    ) -> Result<()> {
        let mut map = AdapterMap::new(whole, lora, model)?;
        // The base has the head.
        map.head = None;
        let numbers = Tensor::zeros([map.count], (wide(self.flat.kind()), Device::Cpu));
        let adapters = map.over(numbers);
        PeftAdapter::open(dir, whole)?.continue_in(&adapters)?;
        self.attach(adapters);
        Ok(())
    }

    fn attach(&mut self, adapters: Adapters) {
        let adapted = LocalAdapters::new(adapters, &self.layout, (self.flat.kind(), self.device()));
        adapted.refresh();
        self.adapted = Some(Rc::new(adapted));
        self.view();
    }

    /// The share of its adapters' change that merged weights lose in its type, where that matters; by this rank's matrices.
    pub fn merge_loss(&self) -> Option<f64> {
        let adapted = self
            .adapted
            .as_ref()
            .filter(|_| self.dtype == Dtype::Bf16)?;
        let is_adapted = |p: &&Parameter| {
            adapted.targets.contains_key(&p.name) && self.zero_shards.piece(&p.slot).is_some()
        };
        let mut loss = MergeLoss::default();
        for parameter in
            MergeLoss::sample(self.layout.parameters.iter().filter(is_adapted).collect())
        {
            let (_, merged) = self.merged_piece(parameter)?;
            let (_, base) = self.base_piece(parameter)?;
            loss.add(
                &(&merged - &base),
                &base,
                &merged.to_kind(self.dtype.kind()),
            );
        }
        loss.share()
    }

    /// Those of the whole model, where it has any.
    pub fn adapters(&self) -> Option<&Adapters> {
        Some(&self.adapted.as_ref()?.adapters)
    }

    /// The most columns that the B of a term has.
    pub fn max_term_rank(&self) -> i64 {
        let terms = self
            .adapted
            .iter()
            .flat_map(|adapted| adapted.terms.values());
        terms.map(|[_, b]| b.shape[1]).max().unwrap_or(0)
    }

    /// Whether [`Model::flat`] has the weights that it computes with: there are no adapters, and nothing is in four bits.
    pub fn is_plain(&self) -> bool {
        self.adapted.is_none() && self.four_bits.is_none()
    }

    /// The gradient of the adapters over all rows and all parts, given that of this rank's terms. All ranks of the mesh take part.
    pub(crate) fn adapters_gradient(&self, adapted: &LocalAdapters, own: &Tensor) -> Tensor {
        let all = adapted.adapters.numbers.zeros_like();
        for link in adapted.links.iter().filter(|link| link.counted) {
            link.numbers
                .view(&all)
                .copy_(&(link.working.view(own) * link.scale));
        }
        unwind_if_lost(self.groups.all.all_reduce(&all, Combine::Sum));
        all
    }

    /// This rank's piece of a parameter without its adapter, as [`Model::merged_piece`] gives it.
    fn base_piece(&self, parameter: &Parameter) -> Option<(i64, Tensor)> {
        let (own, at) = self.zero_shards.piece(&parameter.slot)?;
        let all = match &self.four_bits {
            Some(layers) if self.zero_shards.layer_of(&parameter.slot).is_some() => {
                layers.at(&parameter.slot).dense()
            }
            Some(_) => self
                .zero_shards
                .end_slot(&parameter.slot, Storage::Sharded)
                .view(&self.flat),
            None => return Some((at, self.flat.narrow(0, at, length(&own)))),
        };
        Some((at, all.reshape([-1]).narrow(0, own.start, length(&own))))
    }

    /// This rank's shard of a parameter, with its adapter merged and not yet rounded: where it
    /// would begin in [`Model::flat`], and its numbers. In four bits they are valid until the next are asked for.
    pub(crate) fn merged_piece(&self, parameter: &Parameter) -> Option<(i64, Tensor)> {
        let ((own, _), (at, base)) = (
            self.zero_shards.piece(&parameter.slot)?,
            self.base_piece(parameter)?,
        );
        let piece = |all: Tensor| all.reshape([-1]).narrow(0, own.start, length(&own));
        let Some(adapted) = &self.adapted else {
            return Some((at, base));
        };
        let Adapters { map, numbers } = &adapted.adapters;
        let merged = match (adapted.targets.get(&parameter.name), &map.head) {
            (Some(target), _) => {
                let (target, extent) = (&map.targets[*target], &parameter.extent);
                let a =
                    target
                        .a
                        .view(numbers)
                        .narrow(1, extent.columns.start, length(&extent.columns));
                let [a, b] = [a, extent.rows_of(&target.b.view(numbers))]
                    .map(|factor| factor.to_device(self.device()));
                piece(b.mm(&a)) * map.scale() + base
            }
            (None, Some(head)) if scalar_head(&self.layout) == Some(parameter) => {
                piece(head.view(numbers))
            }
            _ => base,
        };
        Some((at, merged))
    }

    /// All such pieces, one at a time.
    pub fn merged_pieces(&self) -> impl Iterator<Item = (i64, Tensor)> {
        self.layout
            .parameters
            .iter()
            .filter_map(|parameter| self.merged_piece(parameter))
    }

    /// A new [`Model::flat`] of a plain model that computes the same.
    pub fn merged(&self, dtype: Dtype, device: Device) -> Tensor {
        let flat = Tensor::empty(
            [self.zero_shards.len(self.zero_shards.weights())],
            (dtype.kind(), device),
        );
        for (at, piece) in self.merged_pieces() {
            flat.narrow(0, at, piece.size()[0]).copy_(&piece);
        }
        flat
    }
}
