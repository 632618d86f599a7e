//! A sharded model samples the same tokens as the unsharded one. Ranks are threads of this process.

use std::thread;
use std::time::Duration;

use rlhf_comm::gloo::{Gloo, Rendezvous, meeting_point};
use rlhf_plan::layout::{Layout, Mesh};
use rlhf_runtime::generate::GenerationProgress;
use rlhf_runtime::model::ModelPart;
use tch::Device;

use super::*;

const LAYOUTS: [&str; 5] = ["t2", "t4e2", "p2", "p3", "t2p2"];

/// A checkpoint of every family, and of every way in which a layer can be made.
const FAMILIES: [&str; 25] = [
    "llama-tied-gqa",
    "llama-untied-biases",
    "qwen2",
    "mistral-window",
    "qwen3",
    "gemma",
    "gemma2",
    "gemma3",
    "smollm3",
    "granite",
    "phi3",
    "gpt2",
    "gpt-neox",
    "gpt-neox-sequential",
    "mixtral",
    "qwen3-moe",
    "qwen3-5",
    "qwen3-5-moe",
    "glm4-moe",
    "gpt-oss",
    "deepseek-v3",
    "glm4-moe-lite",
    "gemma4",
    "gemma4-unified",
    "qwen4-moe",
];

/// One libtorch thread per rank: OpenMP threads spin-wait, which takes CPU time from other ranks.
fn one_thread_each() {
    tch::set_num_threads(1);
}

/// Runs `work` as every rank of a mesh, and returns their results.
fn on_ranks<T: Send>(layout: Layout, work: impl Fn(&ModelPart) -> T + Sync) -> Vec<T> {
    let meet = meeting_point();
    let rank = |rank: usize| {
        one_thread_each();
        let world = Gloo::rendezvous(&Rendezvous {
            rank,
            ranks: layout.ranks(),
            meet: &meet,
            timeout: Duration::from_secs(60),
        });
        let world = world.expect("all ranks meet");
        let part = ModelPart::of(&world, &Mesh { first: 0, layout }, Device::Cpu).expect("groups");
        work(&part.expect("a rank of the mesh"))
    };

    thread::scope(|scope| {
        let threads: Vec<_> = (0..layout.ranks()).map(|r| scope.spawn(move || rank(r))).collect();
        let results = threads.into_iter().map(|t| t.join());
        results.map(|r| r.expect("a rank")).collect()
    })
}

/// Sampling settings, most of which give responses of unequal lengths.
fn samplings() -> Vec<(&'static str, Sampling)> {
    let plain = Sampling { max_tokens: 10, ..Sampling::default() };
    let stop = vec!["f".to_string(), "qa".to_string()];
    vec![
        ("plain", plain.clone()),
        ("a low temperature, at least 4 tokens", Sampling { temperature: 0.4, min_tokens: 4, ..plain.clone() }),
        ("greedy, stop strings", Sampling { temperature: 0.0, min_tokens: 2, stop: stop.clone(), ..plain.clone() }),
        ("top-k, stop strings", Sampling { temperature: 1.6, top_k: Some(9), stop, ..plain.clone() }),
        ("top-p", Sampling { top_p: Some(0.7), ..plain }),
    ]
}

/// Padding ids, in the vocabulary shards of several ranks.
const PADDING_IDS: [u32; 4] = [3, 29, 46, 47];

/// Samples nine responses, of which at most six are decoded together.
fn draw(model: &Model, sampling: &Sampling) -> Result<Generated, Fault> {
    let prompts = prompts(&[&[5, 9, 31], &[17], &[40, 3, 3, 8, 22, 1, 19]]);
    let request = GenerationRequest {
        first_samples: &[],
        slices: &[],
        prompts: &prompts,
        rows: &[0, 1, 7],
        group: 3,
        sampling,
        key: KEY,
        max_rows: 6,
        cache: CacheSize::UNLIMITED,
        routing: None,
    };
    let sampled = ask(model, &request, &PADDING_IDS)?;
    let mut tokens = sampled.responses.iter().flatten();
    assert!(!tokens.any(|token| PADDING_IDS.contains(token)));
    Ok(sampled)
}

fn load_part(name: &str, dtype: Dtype, part: &ModelPart) -> Model {
    let tests = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests");
    Model::load_part(&tests.join("fixtures").join(name), dtype, part).expect("a model")
}

/// Describes the first difference, if there is one.
fn difference(actual: &Generated, whole: &Generated) -> Option<String> {
    if actual.responses != whole.responses {
        let actual = &actual.responses;
        let whole = &whole.responses;
        return Some(format!("{actual:?}\nnot\n{whole:?}"));
    }

    let pairs = actual.logp.iter().zip(&whole.logp);
    let max_error = pairs.map(|(a, b)| (a - b).abs()).fold(0.0, f32::max);
    let ends_agree = actual.finished == whole.finished && actual.complete == whole.complete;
    (max_error > 1e-4 || !ends_agree).then(|| format!("log-probabilities differ by {max_error}"))
}

#[test]
fn slow_sharded_sampling_matches_the_whole_model_in_every_family() -> Outcome {
    one_thread_each();
    let mut mismatches = Vec::new();
    let mut whole = Vec::new();
    for name in FAMILIES {
        let model = load(name, Dtype::F32)?;
        let plain = load(name, Dtype::F64)?;
        for (setting, sampling) in samplings() {
            let sampled = draw(&model, &sampling)?;
            // The decoder without a cache is the reference.
            let plain = draw(&plain, &sampling)?;
            mismatches.extend(difference(&sampled, &plain).map(|detail| format!("{name}, {setting}: {detail}")));
            whole.push(sampled);
        }
    }

    for layout in LAYOUTS {
        let parsed: Layout = layout.parse()?;
        let allows_layout = |name: &&str| match *name {
            // Their gated DeltaNet layers have two key heads.
            "qwen3-5" | "qwen3-5-moe" | "qwen4-moe" => parsed.tp <= 2,
            "gemma4" => parsed.pp == 1,
            _ => true,
        };
        let names = FAMILIES.map(|name| Some(name).filter(allows_layout));
        let ranks = on_ranks(parsed, |part| {
            let mut sampled = Vec::new();
            for name in names {
                let Some(name) = name else {
                    sampled.extend(samplings().iter().map(|_| None));
                    continue;
                };
                let model = load_part(name, Dtype::F32, part);
                sampled.extend(samplings().iter().map(|(_, sampling)| Some(draw(&model, sampling))));
            }
            sampled
        });

        let settings = samplings();
        for (rank, sampled) in ranks.into_iter().enumerate() {
            for (i, (sampled, whole)) in sampled.into_iter().zip(&whole).enumerate() {
                let name = FAMILIES[i / settings.len()];
                let setting = settings[i % settings.len()].0;
                let difference = sampled.transpose()?.and_then(|sampled| difference(&sampled, whole));
                mismatches
                    .extend(difference.map(|detail| format!("{layout} rank {rank}, {name}, {setting}: {detail}")));
            }
        }
    }

    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
    Ok(())
}

/// A rank's results of three calls: one that fails, one that is stopped and one that completes.
struct Calls {
    failed: Option<String>,
    stopped: Generated,
    last: Generated,
}

#[test]
fn generate_fails_or_stops_on_all_ranks_and_the_next_call_works() -> Outcome {
    let name = "llama-tied-gqa";
    let (_, sampling) = samplings().swap_remove(0);
    let whole = draw(&load(name, Dtype::F32)?, &sampling)?;

    for dtype in [Dtype::F32, Dtype::F64] {
        for layout in ["t2", "p2", "t2p2"] {
            let ranks = on_ranks(layout.parse()?, |part| {
                let model = load_part(name, dtype, part);
                let weights = model.flat().copy();
                let _ = model.flat().shallow_clone().fill_(f64::NAN);
                let failed = draw(&model, &sampling).err().map(|fault| fault.to_string());
                model.flat().shallow_clone().copy_(&weights);

                let request = GenerationRequest {
                    first_samples: &[],
                    slices: &[],
                    prompts: &prompts(&[&[5, 9], &[17]]),
                    rows: &[0, 1],
                    group: 2,
                    sampling: &sampling,
                    key: KEY,
                    max_rows: MAX_ROWS,
                    cache: CacheSize::UNLIMITED,
                    routing: None,
                };
                let tokenizer = TokenizerInfo { eos: &[2], padding_ids: &[], decode: &letters };
                let stop_early = &mut |progress: GenerationProgress| progress.tokens < 7;
                let stopped = generate(&model, tokenizer, &request, stop_early);
                Calls {
                    failed,
                    stopped: stopped.expect("a part of the responses"),
                    last: draw(&model, &sampling).expect("responses"),
                }
            });

            for calls in ranks {
                let expected = "the logit of token 0 is not finite at token 0 of response 0 to row 0";
                assert_eq!(calls.failed.as_deref(), Some(expected), "{layout}");
                assert!(!calls.stopped.complete, "{layout}");
                assert_eq!(difference(&calls.last, &whole), None, "{layout}");
            }
        }
    }
    Ok(())
}
