//! Test programs, and functions that place them by the text of a plan.

use rlhf_lang::compile::{Request, compile};
use rlhf_lang::graph::{Graph, NodeId};
use rlhf_lang::plan::{Planned, compile_plan};
use rlhf_lang::source::Sources;
use rlhf_plan::placement::Placement;
use rlhf_plan::program::{Instruction, RankProgram};

pub struct Compiled {
    pub graph: Graph,
    pub sources: Sources,
}

/// Two models that can run apart: a policy and its anchor.
pub const SUMS: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("model", optim: adamw(lr: 1e-5))
model anchor = frozen(policy)

step over sums[B: 8], iterations: 10 {
  roll = generate(policy, question, temperature: 1)[G: 4, T: ..32]
  ref  = logp(anchor, roll)
  r    = if roll.text == answer then 1 else 0
  adv  = r - mean(r, G)

  train policy {
    lp = logp(policy, roll)
    minimize mean(mean(0.01 * (lp - ref) ^ 2 - adv * exp(lp - roll.logp), T))
  }
  log reward: mean(r)
}
"#;

pub fn program(name: &str, text: &str) -> Compiled {
    let compiled = compile(&Request { name, text, overrides: &[], load: &|_| None });
    let graph = compiled.graph;
    Compiled {
        graph: graph.unwrap_or_else(|| panic!("{name}: {:#?}", compiled.diagnostics)),
        sources: compiled.sources,
    }
}

/// The shipped algorithms.
pub fn shipped() -> Vec<Compiled> {
    let algorithms = rlhf_shipped::algorithms().iter();
    algorithms.map(|(name, text)| program(name, text)).collect()
}

/// The shipped algorithms that sample in the step, with stale weights. A refilled batch cannot be stale.
pub fn late() -> Vec<Compiled> {
    let algorithms = rlhf_shipped::algorithms().iter();
    let late = algorithms
        .map(|(name, text)| (name, text.replace("(policy, prompt)[G: group", "(policy, prompt, stale: 1)[G: group")));
    let changed = late.filter(|(_, text)| text.contains("stale") && !text.contains("rounds:"));
    changed.map(|(name, text)| program(name, &text)).collect()
}

impl Compiled {
    pub fn read(&self, plan: &str) -> Planned {
        let request = Request { name: "plan.rlhf", text: plan, overrides: &[], load: &|_| None };
        compile_plan(&request, &self.graph, &self.sources)
    }

    /// The placement of a `place` item's text.
    pub fn place(&self, plan: &str) -> Placement {
        let planned = self.read(plan);
        let place = planned.place;
        let place = place.unwrap_or_else(|| panic!("{plan}\n{:#?}", planned.diagnostics));
        Placement::of(&self.graph, &place).expect("the language has checked it")
    }

    /// The placement of lines on one machine.
    pub fn on(&self, gpus: usize, lines: &str) -> Placement {
        self.place(&format!("place p on cluster(gpus: {gpus}) {{\n{lines}\n}}\n"))
    }

    pub fn node(&self, name: &str) -> NodeId {
        let nodes = self.graph.dag.order();
        let mut named = nodes.filter(|id| self.graph.dag.node(*id).name == name);
        named.next().unwrap_or_else(|| panic!("no `{name}`"))
    }

    /// A list in short words: `roll`, `roll > 1`, `roll < 0`, `policy d1t1p1 -> d2t1p1`.
    pub fn words(&self, program: &RankProgram, list: &[Instruction]) -> Vec<String> {
        let name = |node: &NodeId| self.graph.dag.node(*node).name.clone();
        let copy = |id| {
            let copy = program.copy(id);
            let layout = copy.mesh.layout;
            format!("d{}t{}p{}", layout.dp, layout.tp, layout.pp)
        };
        let model = |id| self.graph.model(program.copy(id).model).name.clone();
        let word = |instruction: &Instruction| match instruction {
            Instruction::Call(node) => name(node),
            Instruction::Send { node, to } => format!("{} > {to}", name(node)),
            Instruction::Receive { node, from } => format!("{} < {from}", name(node)),
            Instruction::Reallocate { from, to } => {
                format!("{} {} -> {}", model(*to), copy(*from), copy(*to))
            }
            Instruction::Offload(id) => format!("{} away", model(*id)),
            Instruction::Reload(id) => format!("{} back", model(*id)),
            Instruction::Release(id) => format!("{} freed", model(*id)),
        };
        list.iter().map(word).collect()
    }

    pub fn steps(&self, placement: &Placement) -> Vec<Vec<String>> {
        let programs = RankProgram::all(&self.graph, placement);
        programs.iter().map(|p| self.words(p, &p.step)).collect()
    }
}
