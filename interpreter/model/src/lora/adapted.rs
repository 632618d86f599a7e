//! LoRA on a model shard: the low-rank terms that passes add to the frozen base, the reduction of their gradients to the adapters,
//! and merging.
//!
//! The adapters exist in two forms. The *master* copy has the whole A and B of every module that this rank holds, and the
//! optimizer updates it. The *working* copy has one *term*, a pair of A and B, for each adapted matrix of this shard,
//! and passes compute with it. A *link* pairs a submatrix of the master with its place in the working copy: weights are
//! copied along the links, and gradients are copied back. A *table* is the embedding or the LM head.

use std::collections::HashMap;
use std::path::Path;
use std::rc::Rc;

use rlhf_checkpoint::layers::{Replication, Role};
use rlhf_checkpoint::targets::{TOKEN_ALIGNMENT, Table};
use rlhf_comm::Combine;
use rlhf_plan::layout::Layout;
use tch::{Device, Tensor};

use crate::architecture::SCALAR_HEAD;
use crate::fault::Result;
use crate::lora::adapters::{AdapterMap, Adapters, TargetModule};
use crate::lora::peft::PeftAdapter;
use crate::lora::tables::TableUpdate;
use crate::ops::linear::LoraTerm;
use crate::ops::wide;
use crate::parallel::zero::length;
use crate::params::map::ParameterMap;
use crate::params::rounding_loss::RoundingLoss;
use crate::params::weights::{Cursor, Parameter, Slot};
use crate::{Config, Dtype, LoraConfig, Model, Rectangle, Rounding, WeightInit, unwind_if_lost};

/// This rank's adapters, and the working copy of them that it computes with.
#[derive(Debug)]
pub(crate) struct LocalAdapters {
    pub(crate) adapters: Adapters,
    /// This shard's low-rank terms, then the head of a scalar model, in the model's dtype. The gradient has the same layout.
    pub(crate) working: Tensor,
    /// Slots of A and B in `working`, by the offset of their projection.
    terms: HashMap<i64, [Slot; 2]>,
    /// Views of the terms of the embedding and of the LM head, in the order of [`Table::ALL`].
    pub(crate) table_terms: [Option<LoraTerm>; 2],
    pub(crate) head: Option<Slot>,
    links: Vec<WorkingCopyLink>,
    /// The target index of each adapted parameter, by name.
    targets: HashMap<String, usize>,
    rounding: Rounding,
}

/// A submatrix of the adapters and its counterpart in the working copy.
#[derive(Debug)]
struct WorkingCopyLink {
    master: Submatrix,
    working: Submatrix,
    scale: f64,
    /// For trained token rows: the base's rows. The working copy then holds the difference from them.
    replaced: Option<Tensor>,
    /// The replication of the adapted matrix, and whether this rank has its primary replica.
    replication: Replication,
    is_primary: bool,
}

#[derive(Debug)]
struct Submatrix {
    matrix: Slot,
    /// The first row and column.
    corner: [i64; 2],
    size: [i64; 2],
}

impl Submatrix {
    fn view(&self, flat: &Tensor) -> Tensor {
        self.matrix.view(flat).narrow(0, self.corner[0], self.size[0]).narrow(1, self.corner[1], self.size[1])
    }
}

impl WorkingCopyLink {
    /// Links `size` rows and columns of two matrices, each from its own corner.
    fn new(
        master: (&Slot, [i64; 2]),
        working: (&Slot, [i64; 2]),
        size: [i64; 2],
        scale: f64,
        parameter: &Parameter,
    ) -> WorkingCopyLink {
        let submatrix = |(matrix, corner): (&Slot, _)| Submatrix { matrix: matrix.clone(), corner, size };
        let rows = &parameter.extent.rows[0];
        WorkingCopyLink {
            master: submatrix(master),
            working: submatrix(working),
            scale,
            replaced: None,
            replication: rows.replication,
            is_primary: rows.is_primary,
        }
    }

    /// Whether this rank contributes the gradient: of ranks with identical gradients, only one does.
    fn is_counted(&self, layout: &Layout) -> bool {
        match self.replication {
            Replication::Replicated => self.is_primary,
            Replication::OnResidual => self.is_primary || layout.sp,
            Replication::Sharded | Replication::Partial | Replication::KvReplicas(_) => true,
        }
    }
}

impl LocalAdapters {
    fn new(adapters: Adapters, model: &Model) -> LocalAdapters {
        let layout = &*model.layout;
        let map = &adapters.map;
        let targets: HashMap<String, usize> = map.targets.iter().map(|target| target.weight.clone()).zip(0..).collect();

        // Modules that one matrix fuses, such as Q, K and V, share a term: their A are stacked, their B block-diagonal.
        let params = (0..layout.layers.len()).flat_map(|layer| layout.params(layer));
        let mut cursor = Cursor(0);
        let mut terms = HashMap::new();
        let mut links = vec![];
        for (param, slot) in params.filter(|(param, _)| param.role == Role::Linear) {
            let stacked = param.stacked() as i64;
            let row = |p: &Parameter| (p.slot.offset - slot.offset) / slot.shape[1];
            // The adapted modules of each expert. A matrix outside an MoE counts as one expert.
            let mut experts = vec![vec![]; stacked as usize];
            for parameter in layout.within(slot) {
                if let Some(target) = targets.get(&parameter.name) {
                    experts[(row(parameter) * stacked / slot.shape[0]) as usize]
                        .push((parameter, &map.targets[*target]));
                }
            }

            let term_rank = map.rank * experts.iter().map(Vec::len).max().unwrap_or(0) as i64;
            if term_rank == 0 {
                continue;
            }
            let term =
                [[stacked * term_rank, slot.shape[1]], [slot.shape[0], term_rank]].map(|shape| cursor.slot(&shape));
            for (expert, modules) in (0..).zip(experts) {
                for (position, (parameter, target)) in (0..).zip(modules) {
                    let first = expert * term_rank + position * map.rank;
                    let corner = [row(parameter), position * map.rank];
                    links.extend(module_links(map, (parameter, target), &term, first, corner));
                }
            }
            terms.insert(slot.offset, term);
        }

        for table in &map.tables {
            if let Some(parameter) = table.parameter(layout) {
                let (term, new_links) = table_links(&adapters, model, parameter, &table.update, &mut cursor);
                terms.insert(parameter.slot.offset, term);
                links.extend(new_links);
            }
        }

        let head = map.head.as_ref().zip(scalar_head(layout));
        let head = head.map(|(flat, parameter)| {
            let working = cursor.slot(&flat.shape);
            links.push(WorkingCopyLink::new((flat, [0, 0]), (&working, [0, 0]), [1, flat.shape[1]], 1.0, parameter));
            working
        });

        let working = Tensor::zeros([cursor.0], (model.flat.kind(), model.device()));
        // Trained token rows are a term too: A holds the change of each row, and B is a fixed one-hot matrix that adds
        // it to its token.
        for parameter in map.token_rows().filter_map(|(table, _)| table.parameter(layout)) {
            let selector = terms[&parameter.slot.offset][1].view(&working);
            for (index, row) in map.local_tokens(parameter) {
                let _ = selector.get(row).get(index).fill_(1);
            }
        }

        let table_terms = Table::ALL.map(|table| {
            let [a, b] = terms.get(&layout.table(table)?.slot.offset)?;
            Some(LoraTerm { a: a.view(&working), b: b.view(&working) })
        });
        LocalAdapters { working, adapters, terms, table_terms, head, links, targets, rounding: model.rounding }
    }

    pub(crate) fn adapts(&self, parameter: &Parameter) -> bool {
        self.targets.contains_key(&parameter.name)
    }

    /// The low-rank term of the projection at `slot`, in a buffer laid out like [`LocalAdapters::working`].
    pub(crate) fn term(&self, slot: &Slot, buffer: &Tensor) -> Option<LoraTerm> {
        let [a, b] = self.terms.get(&slot.offset)?;
        Some(LoraTerm { a: a.view(buffer), b: b.view(buffer) })
    }

    /// Copies the adapters into the working copy, in place, so that captured CUDA graphs stay valid.
    pub(crate) fn refresh(&self) {
        for link in &self.links {
            let mut values = link.master.view(&self.adapters.flat) * link.scale;
            if let Some(replaced) = &link.replaced {
                values -= replaced;
            }
            link.working.view(&self.working).copy_(&values);
        }

        // Unlike A and B, a head starts on bf16 values, so rounding to nearest would lose its small updates.
        if let Some((master, working)) = self.adapters.map.head.as_ref().zip(self.head.as_ref()) {
            let name = format!("{SCALAR_HEAD}.weight");
            let exact = master.view(&self.adapters.flat);
            let rounded = self.rounding.round_to(&name, &Rectangle::whole(&master.shape), &exact, self.working.kind());
            working.view(&self.working).copy_(&rounded);
        }
    }
}

/// The links of one module, whose A begins at row `first_row` of the term's A, and whose B at `corner` of the term's B.
fn module_links(
    map: &AdapterMap,
    (parameter, target): (&Parameter, &TargetModule),
    [a, b]: &[Slot; 2],
    first_row: i64,
    mut corner: [i64; 2],
) -> Vec<WorkingCopyLink> {
    let columns = &parameter.extent.columns;
    let mut links = vec![WorkingCopyLink::new(
        (&target.a, [0, columns.start]),
        (a, [first_row, 0]),
        [map.rank, length(columns)],
        1.0,
        parameter,
    )];

    for rows in &parameter.extent.rows {
        let count = length(&rows.range);
        links.push(WorkingCopyLink::new(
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

/// Allocates the term of a table, and links it.
fn table_links(
    adapters: &Adapters,
    model: &Model,
    parameter: &Parameter,
    update: &TableUpdate,
    cursor: &mut Cursor,
) -> ([Slot; 2], Vec<WorkingCopyLink>) {
    let map = &adapters.map;
    let shape = &parameter.slot.shape;
    let mut term_of_rank = |rank: i64| [[rank, shape[1]], [shape[0], rank]].map(|shape| cursor.slot(&shape));

    match update {
        TableUpdate::LowRank(target) => {
            let term = term_of_rank(map.rank);
            let links = module_links(map, (parameter, target), &term, 0, [0, 0]);
            (term, links)
        }
        TableUpdate::Rows(rows) => {
            let term = term_of_rank(map.lora.tokens.len().next_multiple_of(TOKEN_ALIGNMENT) as i64);
            let link =
                WorkingCopyLink::new((rows, [0, 0]), (&term[0], [0, 0]), [rows.shape[0], shape[1]], 1.0, parameter);
            let replaced = Some(model.base_rows(map, parameter).to_device(adapters.flat.device()));
            (term, vec![WorkingCopyLink { replaced, ..link }])
        }
    }
}

/// The head of a scalar model, if this shard has it.
fn scalar_head(layout: &ParameterMap) -> Option<&Parameter> {
    layout.table(Table::Head)
}

impl Model {
    /// Attaches new adapters to this shard of a model of shape `whole`, and freezes the base; see [`AdapterMap::new`]. Collective
    /// over the mesh.
    pub fn adapt(&mut self, whole: &Config, lora: &LoraConfig, draws: &WeightInit) -> Result<()> {
        let map = AdapterMap::new(whole, lora, draws.model)?.into_shard(&self.shard);
        let flat = Tensor::zeros([map.count], (wide(self.flat.kind()), self.device()));

        // The head and the token rows are replicated, so their initial values are all-reduced from the ranks that have them.
        if let Some(head) = &map.head {
            let mut head = head.view(&flat);
            if self.shard.is_last() {
                head.copy_(&self.weights.head);
            }
            unwind_if_lost(self.groups.stages.all_reduce(&head, Combine::Sum));
        }
        for (table, slot) in map.token_rows() {
            let mut rows = slot.view(&flat);
            if let Some(parameter) = table.parameter(&self.layout).filter(|p| p.extent.rows[0].is_primary) {
                rows.copy_(&self.base_rows(&map, parameter));
            }
            self.sum_within_replica(&rows);
        }

        let adapters = map.over(flat);
        adapters.draw(draws);
        self.attach(adapters);
        Ok(())
    }

    /// Initializes new adapters from the PEFT adapter in `dir`, which must fit: see [`rlhf_checkpoint::continuation`]. The model is
    /// that adapter's [unmerged](crate::Checkpoint::unmerged) base.
    pub fn continue_from(&mut self, dir: &Path) -> Result<()> {
        if let Some(adapted) = &self.adapted {
            PeftAdapter::open(dir, &adapted.adapters.map.whole)?.continue_in(&adapted.adapters, &self.layout)?;
            adapted.refresh();
        }
        Ok(())
    }

    /// Attaches the PEFT adapter in `dir` unmerged to a frozen model, which then computes what [`Model::adapt`] and
    /// [`Model::continue_from`] start from. The device holds only this shard's terms.
    pub fn adapt_frozen(&mut self, whole: &Config, lora: &LoraConfig, model: &str, dir: &Path) -> Result<()> {
        let mut map = AdapterMap::new(whole, lora, model)?.into_shard(&self.shard);
        // The base has the head.
        map.head = None;
        let flat = Tensor::zeros([map.count], (wide(self.flat.kind()), Device::Cpu));
        for (table, slot) in map.token_rows() {
            if let Some(parameter) = table.parameter(&self.layout) {
                slot.view(&flat).copy_(&self.base_rows(&map, parameter));
            }
        }

        let adapters = map.over(flat);
        PeftAdapter::open(dir, whole)?.continue_in(&adapters, &self.layout)?;
        self.attach(adapters);
        Ok(())
    }

    fn attach(&mut self, adapters: Adapters) {
        let adapted = LocalAdapters::new(adapters, self);
        adapted.refresh();
        self.adapted = Some(Rc::new(adapted));
        self.view();
    }

    /// The fraction of the adapters' update that merging loses to rounding to nearest, if significant; measured on this rank's matrices.
    pub fn merge_loss(&self) -> Option<f64> {
        let adapted =
            self.adapted.as_ref().filter(|_| self.dtype == Dtype::Bf16 && self.rounding == Rounding::Nearest)?;
        let is_adapted = |p: &&Parameter| adapted.adapts(p) && self.zero_shards.piece(&p.slot).is_some();

        let mut loss = RoundingLoss::default();
        for parameter in RoundingLoss::sample(self.layout.parameters.iter().filter(is_adapted).collect()) {
            let (_, merged) = self.merged_piece(parameter)?;
            let (_, base) = self.base_piece(parameter)?;
            let rounded = merged.to_kind(self.dtype.kind());
            loss.add(&(&merged - &base), &base, &rounded);
        }
        loss.share()
    }

    /// This rank's adapters, if the model has any.
    pub fn adapters(&self) -> Option<&Adapters> {
        Some(&self.adapted.as_ref()?.adapters)
    }

    /// The largest rank of a low-rank term: the columns of its B.
    pub fn max_term_rank(&self) -> i64 {
        let terms = self.adapted.iter().flat_map(|adapted| adapted.terms.values());
        terms.map(|[_, b]| b.shape[1]).max().unwrap_or(0)
    }

    /// Whether [`Model::flat`] holds the effective weights: there are no adapters, no compact layers and no separate head.
    pub fn is_plain(&self) -> bool {
        self.adapted.is_none() && self.compact_layers.is_none() && self.own_head.is_none()
    }

    /// All-reduces the gradient of this rank's terms into the gradient of the adapters. Collective over the mesh.
    pub(crate) fn adapters_gradient(&self, adapted: &LocalAdapters, local_gradient: &Tensor) -> Tensor {
        let gradient = adapted.adapters.flat.zeros_like();
        for link in adapted.links.iter().filter(|link| link.is_counted(&self.groups.layout)) {
            link.master.view(&gradient).copy_(&(link.working.view(local_gradient) * link.scale));
        }

        self.reduce_adapters(&adapted.adapters.map.shard, &gradient);
        gradient
    }

    /// This rank's shard of a parameter without its adapter, in the form of [`Model::merged_piece`].
    pub(crate) fn base_piece(&self, parameter: &Parameter) -> Option<(i64, Tensor)> {
        let (range, offset) = self.zero_shards.piece(&parameter.slot)?;
        let tensor = match &self.compact_layers {
            _ if self.zero_shards.layer_of(&parameter.slot).is_none() => self.end_view(&parameter.slot),
            Some(layers) => layers.at(&parameter.slot).dense(),
            None => return Some((offset, self.flat.narrow(0, offset + self.layer_shift(), length(&range)))),
        };
        Some((offset, tensor.reshape([-1]).narrow(0, range.start, length(&range))))
    }

    /// This rank's shard of a parameter with its adapter merged. Returns the offset that it would have in the
    /// [`Model::flat`] of a model without adapters or compact layers, and its values.
    ///
    /// The values are not yet rounded to the model's dtype, except those of a table, to save memory. With an NF4 base
    /// they are valid only until the next call.
    pub(crate) fn merged_piece(&self, parameter: &Parameter) -> Option<(i64, Tensor)> {
        let (range, _) = self.zero_shards.piece(&parameter.slot)?;
        let (offset, base) = self.base_piece(parameter)?;
        let piece = |tensor: Tensor| tensor.reshape([-1]).narrow(0, range.start, length(&range));
        let Some(adapted) = &self.adapted else {
            return Some((offset, base));
        };

        let Adapters { map, flat } = &adapted.adapters;
        let merged = match (adapted.targets.get(&parameter.name), &map.head) {
            (Some(target), _) => {
                let target = &map.targets[*target];
                let extent = &parameter.extent;
                let a = target.a.view(flat).narrow(1, extent.columns.start, length(&extent.columns));
                let [a, b] = [a, parameter.rows_of(&target.b.view(flat))].map(|factor| factor.to_device(self.device()));
                piece(b.mm(&a)) * map.scale() + base
            }
            (None, Some(head)) if scalar_head(&self.layout) == Some(parameter) => piece(head.view(flat)),
            _ => self.merged_table(parameter).map_or(base, piece),
        };
        Some((offset, merged))
    }

    /// [`Model::merged_piece`] of every parameter, one at a time.
    pub fn merged_pieces(&self) -> impl Iterator<Item = (i64, Tensor)> {
        self.layout.parameters.iter().filter_map(|parameter| self.merged_piece(parameter))
    }

    /// A new [`Model::flat`] with the adapters merged and compact layers expanded.
    pub fn merged(&self, dtype: Dtype, device: Device) -> Tensor {
        let len = self.zero_shards.len(self.zero_shards.weights());
        let flat = Tensor::empty([len], (dtype.kind(), device));
        for (offset, piece) in self.merged_pieces() {
            flat.narrow(0, offset, piece.size()[0]).copy_(&self.round_to(offset, &piece, dtype));
        }
        flat
    }
}
