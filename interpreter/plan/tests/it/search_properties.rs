//! Properties of the search on seeded jobs. Rival plans are drawn from all that the checks accept, not from the search's space.

use std::ops::Range;

use rlhf_lang::compile::{Request, compile};
use rlhf_lang::diag::{Code, Level};
use rlhf_lang::graph::{Dtype, Graph};
use rlhf_plan::estimate::cluster::Cluster;
use rlhf_plan::estimate::cost::Costs;
use rlhf_plan::estimate::forecast::Forecast;
use rlhf_plan::estimate::search::{
    MARGIN, SearchBudget, SearchResult, TOLERANCE, fitting_plan, is_rule_of_thumb, search, searched_source,
};
use rlhf_plan::estimate::simulate::{Call, Calls};
use rlhf_plan::estimate::work::{MeanLengths, PassLimits, Work, Workload};
use rlhf_plan::layout::{Layout, Mesh, Offload};
use rlhf_plan::placement::Placement;
use rlhf_plan::program::RankProgram;
use rlhf_plan::rehearse::rehearse;
use rlhf_plan::shape::ModelShape;

use crate::search::{GRPO, PPO, graph, shape};

const SFT: &str = r#"
data demos = jsonl("demos.jsonl") { question: text, reply: text }
model policy = causal("./model", dtype: bf16, optim: adamw(1e-6))
step over demos[B: 64], iterations: 1 {
  demo = answer(question, reply)[T: ..512]
  train policy { minimize -mean(logp(policy, demo)) }
}
"#;

/// The factor by which another plan may be faster: the tolerance for simplicity, and 1 % for what the search misses.
const ALLOWED: f64 = 1.0 + TOLERANCE + 0.01;

/// Knuth's linear congruential generator.
struct Random(u64);

impl Random {
    fn new(seed: u64) -> Random {
        Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29))
    }

    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % bound
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }

    fn divisor(&mut self, number: usize) -> usize {
        self.pick(&Vec::from_iter((1..=number).filter(|d| number.is_multiple_of(*d))))
    }
}

struct Job {
    graph: Graph,
    shapes: Vec<ModelShape>,
    lengths: MeanLengths,
    cluster: Cluster,
}

impl Job {
    /// A job whose models all have one shape.
    fn new(program: &str, shape: ModelShape, cluster: &str) -> Job {
        let graph = graph(program);
        Job {
            shapes: vec![shape; graph.models.len()],
            graph,
            lengths: MeanLengths { prompt: 128.0, response: None, prefix: 0 },
            cluster: Cluster::read(cluster).expect("a known kind"),
        }
    }

    fn random(random: &mut Random) -> Job {
        let limit = random.pick(&[256, 1024, 4096, 12000]);
        let mut program = random.pick(&[SFT, GRPO, GRPO, PPO]).replace("..512", &format!("..{limit}"));
        program = program.replace("B: 64", random.pick(&["B: 16", "B: 48", "B: 128"]));
        if random.below(3) == 0 {
            program = with_lora(&program);
        }
        if random.below(5) == 0 {
            program = program.replace("temperature: 1)", "temperature: 1, stale: 1)");
        }

        let moe = serde_json::json!({ "model_type": "qwen3_moe", "num_hidden_layers": 12 });
        let moe = ModelShape::from_config(&moe).expect("its defaults");
        let shapes = [shape(24, 1024), shape(28, 2048), shape(30, 3072), shape(32, 4096), shape(48, 6144), moe];
        let devices = random.pick(&["2", "3", "4", "5", "6", "7", "8", "8", "2x4", "2x8"]);
        let kind = random.pick(&["rtx4090", "l40s", "a100-40g", "a100-80g", "h100-80g", "h200"]);

        let mut job = Job::new(&program, random.pick(&shapes), &format!("{devices}:{kind}"));
        if let Some(critic) = job.graph.models.iter().position(|model| model.name == "critic") {
            job.shapes[critic] = random.pick(&shapes);
        }
        job.lengths.response = random.pick(&[None, Some(f64::from(limit / 4))]);
        job.cluster.device.host_memory /= random.pick(&[1, 1, 8]);
        job
    }

    fn calls(&self) -> Calls<'_> {
        let workload = Workload {
            graph: &self.graph,
            shapes: &self.shapes,
            dtype: Dtype::Bf16,
            lengths: self.lengths,
            longest_rows: Default::default(),
            recorded: &[],
            rewards: &[],
            limits: PassLimits::of(&self.graph),
        };
        Calls::new(Costs { workload, cluster: &self.cluster })
    }

    /// The searched plan if it fits. It is valid, its ranks' instructions match, and it exists if the cheap search finds one.
    fn searched(&self) -> Option<SearchResult> {
        let calls = self.calls();
        let result = search(&calls, &[], &SearchBudget::default()).ok().filter(|result| fits(&result.best));
        if let Some(placement) = fitting_plan(&calls) {
            assert!(result.is_some() && self.accepts(&placement) && fits(&Forecast::new(&calls, &placement)));
        }

        result.inspect(|SearchResult { placement, best, .. }| {
            let lists = RankProgram::all(&self.graph, placement);
            assert!(self.accepts(placement) && rehearse(&self.graph, placement, &lists).is_ok(), "{}", best.place);
        })
    }

    /// Whether a plan has no error, and no tensor-parallel group across machines (P207).
    fn accepts(&self, placement: &Placement) -> bool {
        let machine = self.cluster.devices;
        let is_local =
            |mesh: &Mesh| mesh.ranks().step_by(mesh.layout.tp).all(|i| i % machine + mesh.layout.tp <= machine);
        placement.calls.values().all(is_local)
            && placement.check(&self.graph, &self.shapes).iter().all(|problem| problem.level != Level::Error)
    }

    /// The fastest of some random plans that fit. Of `start`, or later of the best so far, every other draw keeps some calls.
    fn best_rival(&self, start: Placement, draws: usize, random: &mut Random) -> Option<Forecast> {
        let calls = self.calls();
        let mut kept = start;
        let mut best: Option<Forecast> = None;
        for draw in 0..draws {
            let mut placement = kept.clone();
            let shared = random_mesh(self.cluster.ranks(), random);
            let changed = random.pick(&Vec::from_iter(calls.all()));
            for call in calls.all().iter().filter(|call| draw % 2 == 0 || call.node == changed.node) {
                let choices = [shared, shared, kept.calls[&call.node.0], random_mesh(self.cluster.ranks(), random)];
                let mesh = random.pick(&choices);
                placement.calls.insert(call.node.0, self.with_random_settings(call, mesh, random));
            }
            if !self.accepts(&placement) {
                continue;
            }

            let forecast = Forecast::new(&calls, &placement);
            if fits(&forecast) && best.as_ref().is_none_or(|best| forecast.seconds < best.seconds) {
                best = Some(forecast);
                kept = placement;
            }
        }
        best
    }

    fn with_random_settings(&self, call: &Call, mesh: Mesh, random: &mut Random) -> Mesh {
        let Layout { dp, tp, pp, .. } = mesh.layout;
        let samples = matches!(call.work, Work::Generate(_));
        let is_moe = call.model.is_some_and(|model| self.shapes[model.0 as usize].experts > 0);
        let layout = Layout {
            ep: if is_moe { random.divisor(if samples { tp } else { tp * dp }) } else { 1 },
            cp: if !samples && random.below(4) == 0 { random.divisor(dp) } else { 1 },
            sp: tp > 1 && random.below(2) == 0,
            zero: random.pick(if call.trains() { &[0, 1, 2, 3] } else { &[0, 0, 0, 3] }),
            micro: (!samples && random.below(3) == 0).then(|| 1 + random.below(16)),
            decode: (samples && random.below(2) == 0).then(|| 16 * (1 + random.below(64))),
            recompute: call.trains() && random.below(2) == 0,
            offload: random.pick(&[None, None, Some(Offload::Host), call.trains().then_some(Offload::Optimizer)]),
            ..Layout::of(dp, tp, pp)
        };
        Mesh { layout, ..mesh }
    }
}

fn random_mesh(ranks: usize, random: &mut Random) -> Mesh {
    let count = if random.below(2) == 0 { ranks } else { 1 + random.below(ranks) };
    let tp = random.divisor(count);
    let pp = random.divisor(count / tp);
    Mesh { first: random.below(ranks - count + 1), layout: Layout::of(count / tp / pp, tp, pp) }
}

fn with_lora(program: &str) -> String {
    program.replacen("optim:", "lora: { rank: 16 }, optim:", 1)
}

fn fits(forecast: &Forecast) -> bool {
    forecast.peak().is_some_and(|peak| peak.total() as f64 <= (1.0 - MARGIN) * forecast.device_memory as f64)
        && forecast.host.is_some_and(|host| host.offloaded <= host.memory)
}

/// Asserts that the search is nearly as fast as each seed's rival, and that most seeds have one.
fn assert_unbeaten(seeds: Range<u64>, contest: impl Fn(&mut Random) -> (Option<SearchResult>, Option<Forecast>)) {
    let mut contested = 0;
    let mut defeats = vec![];
    for seed in seeds.clone() {
        let (searched, Some(rival)) = contest(&mut Random::new(seed)) else { continue };
        contested += 1;

        let (seconds, place) = searched.map_or((f64::INFINITY, String::new()), |it| (it.best.seconds, it.best.place));
        if seconds > ALLOWED * rival.seconds {
            defeats
                .push(format!("seed {seed}: {seconds:.3} s\n{place}against {:.3} s\n{}", rival.seconds, rival.place));
        }
    }
    assert!(defeats.is_empty(), "{}", defeats.join("\n"));
    assert!(2 * contested > seeds.count(), "only {contested} jobs fit");
}

fn against_random_plans(random: &mut Random) -> (Option<SearchResult>, Option<Forecast>) {
    let job = Job::random(random);
    let start = Placement { ranks: job.cluster.ranks(), machine: job.cluster.devices, ..Placement::single(&job.graph) };
    (job.searched(), job.best_rival(start, 4_000, random))
}

fn against_fewer_gpus(random: &mut Random) -> (Option<SearchResult>, Option<Forecast>) {
    let mut job = Job::random(random);
    let searched = job.searched();
    match job.cluster.nodes {
        1 => job.cluster.devices -= 1,
        _ => job.cluster.nodes -= 1,
    }
    (searched, job.searched().map(|result| result.best))
}

#[test]
fn search_is_within_3_percent_of_random_plans() {
    assert_unbeaten(0..6, against_random_plans);
}

#[test]
fn slow_search_is_within_3_percent_of_random_plans() {
    assert_unbeaten(6..100, against_random_plans);
}

#[test]
fn search_is_no_slower_on_more_gpus() {
    assert_unbeaten(100..105, against_fewer_gpus);
}

#[test]
fn slow_search_is_no_slower_on_more_gpus() {
    assert_unbeaten(105..170, against_fewer_gpus);
}

#[test]
fn search_divides_a_machine_unevenly_for_a_large_critic() {
    let mut job = Job::new(&PPO.replace("G: 4", "G: 2"), shape(24, 1024), "4:h200");
    job.shapes[1] = shape(32, 4096);
    let result = job.searched().expect("it fits");
    assert!(result.best.spans.iter().any(|span| span.count == 3), "{}", result.best.place);
}

#[test]
fn search_shards_a_lora_base_by_zero_3() {
    let program = with_lora(SFT).replace("B: 64", "B: 6").replace("..512", "..8000");
    let result = Job::new(&program, shape(100, 4096), "3:a100-40g").searched().expect("it fits");
    assert!(result.best.place.contains("dp: 3, zero: 3"), "{}", result.best.place);
}

#[test]
fn search_offloads_only_some_models_to_a_small_host_and_else_lacks_least() {
    let mut job = Job::new(PPO, shape(30, 4096), "2:h100-80g");
    job.cluster.device.host_memory = 0;
    let closest = search(&job.calls(), &[], &SearchBudget::default()).expect("the devices suffice").best;
    assert_eq!(fitting_plan(&job.calls()), None);

    // The two optimizers take 12 bytes a parameter each.
    let parameters = job.shapes[0].parameters();
    assert!(closest.host.is_some_and(|host| host.offloaded <= 16 * parameters), "{}", closest.place);
    job.cluster.device.host_memory = 20 * parameters / 2;
    assert!(job.searched().is_some());
}

#[test]
fn search_keeps_to_one_gpu_where_more_gain_under_2_percent() {
    // Decoding four responses takes nearly all the time, and its steps are bound by the latency of kernels.
    let program = GRPO.replace("B: 64", "B: 2").replace("G: 8", "G: 2").replace(", minibatch: 16", "");
    for cluster in ["4:h100-80g", "2x8:h100-80g"] {
        let job = Job::new(&program, shape(12, 512), cluster);
        assert_eq!(job.searched().expect("it fits").placement.calls, Placement::single(&job.graph).calls);
    }
}

#[test]
fn searched_source_allows_exactly_the_rules_of_thumb_that_its_plan_breaks() {
    let job = Job::new(PPO, shape(28, 2048), "8:h100-80g");
    let mut random = Random::new(0);
    let mut all_text = String::new();
    for _ in 0..40 {
        let calls = job.calls().all().iter().map(|call| (call.node.0, random_mesh(8, &mut random))).collect();
        let placement = Placement { ranks: 8, machine: 8, calls };
        let text = PPO.to_string() + &searched_source(&placement, &job.graph, &job.shapes, "");

        let compiled = compile(&Request { name: "mine.rlhf", text: &text, overrides: &[], load: &|_| None });
        assert!(!compiled.diagnostics.iter().any(|d| is_rule_of_thumb(d) || d.code == Code::UselessAllow), "{text}");
        let later = placement.check(&compiled.graph.expect("a valid plan"), &job.shapes);
        let comments = text.matches("allow(P203)").count() + text.matches("allow(P204)").count();
        assert_eq!(later.into_iter().filter(is_rule_of_thumb).count(), comments, "{text}");
        all_text += &text;
    }
    assert!(["P203", "P204", "P205"].iter().all(|code| all_text.contains(code)));
}
