//! Tensor- and pipeline-parallel decoding on GPUs gives the tokens of one rank. The stand-in ends the process at a race.

use std::error::Error;

use rlhf_model::counts;
use rlhf_plan::logits::LogitsExchange;

use super::gpu_prefill::{Played, Scenario};
use super::*;

/// Runs `work` as every rank of a layout, on a thread and a GPU of its own, and counts what it sends.
pub(super) fn on_gpus<T: Send>(
    layout: &str,
    logits: LogitsExchange,
    work: impl Fn(&ModelPart) -> Result<T, Box<dyn Error>> + Sync,
) -> Result<Vec<T>, String> {
    let mesh = Mesh { first: 0, layout: layout.parse()? };
    let meet = &meeting_point();
    let run = |rank: usize| {
        tch::set_num_threads(1);
        let gloo = Gloo::rendezvous(&Rendezvous {
            rank,
            ranks: mesh.layout.ranks(),
            meet,
            timeout: Duration::from_secs(120),
        })?;
        let world = Recorded::counting(Arc::new(Nccl::new(gloo, rank)?), counts::sent);
        let mut part = ModelPart::of(&world, &mesh, Device::Cuda(rank))?.ok_or("a rank of the mesh")?;
        part.groups.logits = logits;
        work(&part)
    };

    let run = |rank| run(rank).map_err(|failure| failure.to_string());
    thread::scope(|scope| {
        let threads = Vec::from_iter(mesh.ranks().map(|rank| scope.spawn(move || run(rank))));
        threads.into_iter().map(|thread| thread.join().expect("no panic")).collect()
    })
}

/// Single turns of `tokens` tokens: `group` responses to each of two prompts.
fn responses(group: usize, tokens: usize) -> Scenario {
    let prompts = vec![ids(1, 3).into(), ids(2, 2).into()];
    Scenario { prompts, group, turn_tokens: tokens, max_tokens: tokens, replies: vec![], ..Scenario::episodes() }
}

fn assert_same(sharded: &Played, whole: &Played, case: &str) {
    assert_eq!(sharded.rows, whole.rows, "{case}");
    // Stages sum their records, so a missing one may be any negative number.
    let records = |played: &Played| Vec::from_iter(played.routing.concat().into_iter().map(|word| word.max(-1)));
    assert_eq!(records(sharded), records(whole), "{case}");
    let error = relative_error(&Tensor::from_slice(&sharded.logp), &Tensor::from_slice(&whole.logp));
    assert!(error < 1e-4, "{case}: {error}");
}

#[test]
fn logits_all_to_all_samples_the_same_tokens_with_less_traffic() -> Outcome {
    if !has_gpus("4") {
        return Ok(());
    }

    // Four divides neither the vocabulary nor the six rows, and two ranks get no row of the prefill.
    const VOCABULARY: u32 = 2003;
    let scenario = responses(3, 4);
    let changes = [("vocab_size", VOCABULARY), ("num_hidden_layers", 1)];
    let whole = scenario.play(&model_with("llama-untied-biases", Dtype::F32, on(Device::Cpu), &changes)?)?;

    let sent_by_all = |exchange| -> Result<u64, String> {
        let sent = on_gpus("t4", exchange, |part| {
            let played = scenario.play(&model_with("llama-untied-biases", Dtype::F32, part.clone(), &changes)?)?;
            assert_same(&played, &whole, &format!("{exchange:?}"));
            Ok(counts::total().bytes())
        })?;
        Ok(sent.iter().sum())
    };

    // An all-gather sends each logit to three ranks, and an all-to-all three of four logits to one.
    let logits = f64::from((2 + 3 * 6) * VOCABULARY * 4);
    let all_to_all_bytes = sent_by_all(LogitsExchange::AllToAll)?;
    let saved = (sent_by_all(LogitsExchange::AllGather)? - all_to_all_bytes) as f64 / logits;
    assert!((saved - 2.25).abs() < 0.05, "{saved}");

    FastPath::Sampler.disable();
    assert_eq!(sent_by_all(LogitsExchange::AllToAll)?, all_to_all_bytes);
    Ok(())
}

#[test]
fn logits_all_to_all_reports_a_nan_on_every_rank() -> Outcome {
    if !has_gpus("2") {
        return Ok(());
    }

    let faults = on_gpus("t2", LogitsExchange::AllToAll, |part| {
        let model = model_with("qwen3", Dtype::F32, part.clone(), &[])?;
        let _ = model.flat().shallow_clone().fill_(f64::NAN);
        Ok(responses(1, 2).play(&model).err().ok_or("a fault")?.to_string())
    })?;
    assert_eq!(faults, ["the logit of token 0 is not finite at token 0 of response 0 to row 0"; 2]);
    Ok(())
}

#[test]
fn residual_norm_changes_no_bit_of_decoding() -> Outcome {
    if !has_gpus("2") {
        return Ok(());
    }
    // GPT-NeoX has parallel blocks, biases and LayerNorm.
    let decode = || {
        on_gpus("t2", LogitsExchange::AllToAll, |part| {
            let logp = |name| Ok(responses(1, 3).play(&model_with(name, Dtype::Bf16, part.clone(), &[])?)?.logp);
            ["qwen3", "gpt-neox"].into_iter().map(logp).collect::<Result<Vec<_>, _>>()
        })
    };
    let fused = decode()?;
    FastPath::ResidualNorm.disable();
    assert_eq!(fused, decode()?);
    Ok(())
}

#[test]
fn pipelined_decoding_has_a_batch_in_flight_for_each_stage() -> Outcome {
    if !has_gpus("4") {
        return Ok(());
    }
    let scenario = responses(3, 5);
    let changes = [("num_hidden_layers", 3)];
    let whole = scenario.play(&model_with("llama-untied-biases", Dtype::F32, on(Device::Cpu), &changes)?)?;

    for (layout, stages) in [("p2", 2), ("p3", 3), ("t2p2", 2)] {
        let ranks = on_gpus(layout, LogitsExchange::AllToAll, |part| {
            let played = scenario.play(&model_with("llama-untied-biases", Dtype::F32, part.clone(), &changes)?)?;
            Ok((played, counts::total()))
        })?;
        for (played, counts) in ranks {
            assert_same(&played, &whole, layout);
            assert_eq!(counts.decode_steps, 4 * stages, "{layout}");
            // Only the steps that fill the pipeline find it partly empty.
            assert_eq!(counts.batches_in_flight, counts.decode_steps * stages - (1..stages).sum::<u64>(), "{layout}");
        }
    }
    Ok(())
}

#[test]
fn slow_pipelined_episodes_with_preemption_match_one_rank() -> Outcome {
    if !has_gpus_with(&[("RLHF_GPU_COUNT", "4"), ("RLHF_TEST_SIZES", "small")]) {
        return Ok(());
    }

    // An MoE, recurrent states, and sliding windows.
    for (name, pool) in [("qwen3-moe", 74), ("qwen3-5", 74), ("gemma3", 52)] {
        let mut scenario = Scenario { group: 2, ..Scenario::episodes() };
        let whole = scenario.play(&model(name, Dtype::F32, Device::Cpu)?)?;
        assert_eq!(whole.routing.is_empty(), name != "qwen3-moe");

        // The pool admits the episodes, and their replies then exceed it.
        scenario.delay = 1;
        scenario.cache.tokens = pool;
        for layout in ["p2", "t2p2"] {
            let ranks = on_gpus(layout, LogitsExchange::AllToAll, |part| {
                Ok((scenario.play(&model_with(name, Dtype::F32, part.clone(), &[])?)?, counts::total()))
            })?;
            for (played, counts) in ranks {
                let case = format!("{name} under {layout}");
                assert_same(&played, &whole, &case);
                assert!(played.progress.recomputed > 0, "{case}");
                assert!(counts.batches_in_flight > counts.decode_steps, "{case}");
            }
        }
    }
    Ok(())
}
