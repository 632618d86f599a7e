//! Milliseconds per decoding step: `cargo run --profile quick -p rlhf-runtime --example decode -- MODEL_DIR [f32|bf16]
//! [prompts] [group] [prompt tokens] [response tokens] [threads] [layout]`.
//!
//! A layout such as `t2p1` starts one process per rank, each with that many threads.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rlhf_comm::gloo::{Gloo, Rendezvous, meeting_point};
use rlhf_plan::layout::{Layout, Mesh};
use rlhf_runtime::generate::{GenerationRequest, SampleKey, Sampling, TokenizerInfo, generate};
use rlhf_runtime::model::{Dtype, Model, ModelPart};
use tch::Device;

type Outcome = Result<(), Box<dyn std::error::Error>>;

/// Environment variable with a process's rank and the rendezvous endpoint.
const RANK: &str = "DECODE_RANK";

fn main() -> Outcome {
    let arguments: Vec<String> = std::env::args().collect();
    let layout = arguments.get(8).map_or(Ok(Layout::default()), |a| a.parse())?;
    if layout.ranks() == 1 {
        return measure(&arguments, &ModelPart::whole());
    }

    if let Ok(rank_and_address) = std::env::var(RANK) {
        let (rank, meet) = rank_and_address.split_once('@').ok_or("a rank and an address")?;
        let world = Gloo::rendezvous(&Rendezvous {
            rank: rank.parse()?,
            ranks: layout.ranks(),
            meet,
            timeout: Duration::from_secs(60),
        })?;
        let part = ModelPart::of(&world, &Mesh { first: 0, layout }, Device::Cpu)?;
        return measure(&arguments, &part.ok_or("a rank of the mesh")?);
    }

    let meet = meeting_point();
    let start = |rank| {
        let mut command = Command::new(&arguments[0]);
        command.args(&arguments[1..]);
        command.env(RANK, format!("{rank}@{meet}")).spawn()
    };
    let ranks: Vec<_> = (0..layout.ranks()).map(start).collect::<Result<_, _>>()?;
    for mut rank in ranks {
        rank.wait()?;
    }
    Ok(())
}

fn measure(arguments: &[String], part: &ModelPart) -> Outcome {
    let dir = arguments.get(1).ok_or("which model directory?")?;
    let dtype = match arguments.get(2).map(String::as_str) {
        Some("bf16") => Dtype::Bf16,
        _ => Dtype::F32,
    };
    let number = |i: usize, default: usize| arguments.get(i).map_or(Ok(default), |a| a.parse());
    let prompts = number(3, 4)?;
    let group = number(4, 8)?;
    let prompt = number(5, 44)?;
    let response = number(6, 32)?;
    let threads = number(7, 2)?;

    tch::set_num_threads(threads as i32);
    rlhf_kernels::parallel::set_threads(threads)?;
    let model = Model::load_part(Path::new(dir), dtype, part)?;

    let ids = |p: usize| -> Arc<[u32]> { (0..prompt).map(|i| (100 + 37 * p + i * 11) as u32 % 4000).collect() };
    let prompts: Vec<Arc<[u32]>> = (0..prompts).map(ids).collect();
    let rows: Vec<u64> = (0..prompts.len() as u64).collect();
    let sampling = Sampling { max_tokens: response, ignore_eos: true, ..Sampling::default() };
    let key = SampleKey { seed: 0, call: 1, iteration: 0 };
    let request = GenerationRequest::new(&prompts, &rows, group, &sampling, key);
    let tokenizer = TokenizerInfo { eos: &[], padding_ids: &[], decode: &|_| String::new() };

    for _ in 0..3 {
        let start = Instant::now();
        let mut poll_times = Vec::new();
        generate(&model, tokenizer, &request, &mut |_| {
            poll_times.push(start.elapsed().as_secs_f64() * 1e3);
            true
        })?;
        if part.groups.all.group_rank() > 0 {
            continue;
        }

        let mut steps: Vec<f64> = poll_times.windows(2).map(|pair| pair[1] - pair[0]).collect();
        steps.sort_by(f64::total_cmp);
        let total_ms = poll_times[poll_times.len() - 1];
        println!(
            "prefill and first token {:.1} ms; a step: best {:.1}, median {:.1} ms; all {total_ms:.0} ms, {:.0} tokens/s",
            poll_times[0],
            steps.first().copied().unwrap_or(f64::NAN),
            steps.get(steps.len() / 2).copied().unwrap_or(f64::NAN),
            (prompts.len() * group * response) as f64 / total_ms * 1e3,
        );
    }
    Ok(())
}
