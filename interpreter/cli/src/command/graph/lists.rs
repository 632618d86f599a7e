//! Text form of every rank's instruction list.
//!
//! A copy is one instance of a model's weights, on certain ranks and with a certain sharding. Every rank's program
//! lists all copies, so they are looked up in that of rank 0.

use std::fmt::Write;
use std::ops::Range;

use rlhf_lang::display::number;
use rlhf_lang::graph::{Dtype, Graph, ModelId, NodeKind};
use rlhf_plan::estimate::memory;
use rlhf_plan::layout::Layout;
use rlhf_plan::placement::Placement;
use rlhf_plan::program::{CopyId, Instruction, RankProgram};
use rlhf_plan::shape::ModelShape;

/// Formats the plan, its weight copies, and each distinct instruction list with the ranks that run it. If `shapes` are known,
/// weight transfers show their size.
pub fn lists(graph: &Graph, placement: &Placement, shapes: &[ModelShape], dtype: Dtype) -> String {
    let programs = RankProgram::all(graph, placement);
    let writer = Writer { graph, shapes, dtype, programs: &programs };

    let mut text = placement.source(graph);
    text += "\nweights\n";
    // A placement has at least one rank, and all ranks list the same copies.
    let copies = programs.first().map_or(0, |program| program.copies.len());
    for copy in (0..copies).map(|index| CopyId(index as u32)) {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "  {}", writer.weights(copy));
    }

    text += &writer.part("step", |program| &program.step);
    for (index, eval) in graph.evals.iter().enumerate() {
        let title = format!("eval {}", eval.frequency());
        text += &writer.part(&title, |program| &program.evals[index]);
    }
    text
}

struct Writer<'a> {
    graph: &'a Graph,
    shapes: &'a [ModelShape],
    dtype: Dtype,
    programs: &'a [RankProgram],
}

impl Writer<'_> {
    /// Formats the step or an evaluation. Ranks with equal instruction lists are shown together.
    fn part(&self, title: &str, list: impl Fn(&RankProgram) -> &Vec<Instruction>) -> String {
        let mut groups: Vec<(&Vec<Instruction>, Vec<Range<usize>>)> = vec![];
        for program in self.programs {
            let instructions = list(program);
            let rank = program.rank;
            let Some((_, ranks)) = groups.iter_mut().find(|(known, _)| *known == instructions) else {
                groups.push((instructions, std::iter::once(rank..rank + 1).collect()));
                continue;
            };
            match ranks.last_mut().filter(|last| last.end == rank) {
                Some(last) => last.end += 1,
                None => ranks.push(rank..rank + 1),
            }
        }

        let mut text = String::new();
        for (list, rank_ranges) in groups {
            let _ = writeln!(text, "\n{title}, {}", ranks(&rank_ranges));
            if list.is_empty() {
                text += "  nothing\n";
            }
            for instruction in list {
                let _ = writeln!(text, "  {}", self.line(*instruction));
            }
        }
        text
    }

    fn line(&self, instruction: Instruction) -> String {
        let name = |node| &self.graph.dag.node(node).name;
        match instruction {
            Instruction::Call(node) => {
                let verb = match self.graph.dag.node(node).kind {
                    NodeKind::Load { .. } | NodeKind::Latest { .. } => "load",
                    NodeKind::Map { .. } | NodeKind::Next { .. } | NodeKind::Append(_) | NodeKind::Select { .. } => {
                        "compute"
                    }
                    _ => "call",
                };
                // All ranks have the same copies.
                let copy = self.programs[0].copy_of.get(&node.0);
                let by = copy.map_or(String::new(), |c| format!("  by {}", self.copy(*c)));
                format!("{verb:<10}  {}{by}", name(node))
            }
            Instruction::Send { node, to } => format!("send        {} to rank {to}", name(node)),
            Instruction::Receive { node, from } => {
                format!("receive     {} from rank {from}", name(node))
            }
            Instruction::Reallocate { from, to } => {
                let size = self.size(self.programs[0].copy(to).model);
                let size = size.map_or(String::new(), |n| format!(" ({})", number::bytes(n)));
                let condition = if self.programs[0].transient.contains(&to) { "" } else { ", if it has changed" };
                let from = self.copy(from);
                let to = self.sharding(to);
                format!("reallocate  {from} to {to}{condition}{size}")
            }
            Instruction::Offload(copy) => format!("offload     {}", self.copy(copy)),
            Instruction::Reload(copy) => format!("reload      {}", self.copy(copy)),
            Instruction::Release(copy) => format!("release     {}", self.copy(copy)),
        }
    }

    /// Names a weight copy by its model and sharding: `policy d4t2p1`.
    fn copy(&self, copy: CopyId) -> String {
        let model = self.programs[0].copy(copy).model;
        format!("{} {}", self.graph.model(model).name, self.sharding(copy))
    }

    /// Formats how a copy is stored, as in `d4t2p1 in f32`. Only settings that affect the weights are shown, which
    /// excludes the ZeRO stages below 3.
    fn sharding(&self, copy: CopyId) -> String {
        let copy = self.programs[0].copy(copy);
        let layout = copy.mesh.layout;
        let sharding = Layout {
            dp: layout.dp,
            tp: layout.tp,
            pp: layout.pp,
            ep: layout.ep,
            zero: if layout.zero == 3 { 3 } else { 0 },
            ..Layout::default()
        };
        let suffix = match (copy.exact, copy.late) {
            (true, _) => " in f32",
            (_, true) => " one version behind",
            _ => "",
        };
        format!("{sharding}{suffix}")
    }

    fn weights(&self, id: CopyId) -> String {
        let copy = self.programs[0].copy(id);
        let on = ranks(&[copy.mesh.ranks()]);
        let size = self.size(copy.model);
        let size = size.map_or(String::new(), |n| format!(", {}", number::bytes(n)));
        format!("{} on {on}{size}", self.copy(id))
    }

    /// Returns the bytes of a model's parameters, if its shape is known.
    fn size(&self, model: ModelId) -> Option<u64> {
        let shape = self.shapes.get(model.0 as usize)?;
        let bytes = match self.graph.model(model).dtype.unwrap_or(self.dtype) {
            Dtype::F32 => 4,
            Dtype::Bf16 => 2,
        };
        Some(memory::parameters(self.graph.head(model), shape).saturating_mul(bytes))
    }
}

/// Formats rank ranges: `rank 0`, `ranks 0, 1`, `ranks 0 to 3, 8`.
fn ranks(ranges: &[Range<usize>]) -> String {
    let part = |range: &Range<usize>| match range.len() {
        0 | 1 => range.start.to_string(),
        2 => format!("{}, {}", range.start, range.start + 1),
        _ => format!("{} to {}", range.start, range.end - 1),
    };
    let parts: Vec<String> = ranges.iter().map(part).collect();
    let word = match ranges {
        [one] if one.len() == 1 => "rank",
        _ => "ranks",
    };
    format!("{word} {}", parts.join(", "))
}
