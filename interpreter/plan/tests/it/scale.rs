//! Plans for jobs of real size.

use rlhf_plan::estimate::forecast::{Activity, Forecast};
use rlhf_plan::estimate::search::search;
use rlhf_plan::layout::{Layout, Offload};
use rlhf_plan::placement::Placement;

use crate::jobs::{BRIEF, Job, PPO, grpo, in_layout, planned, seconds};

fn training(forecast: &Forecast) -> Layout {
    let span = forecast.spans.iter().find(|s| s.kind == Activity::Train);
    span.expect("it trains").layout.parse().expect("a layout")
}

#[test]
fn search_fits_qwen3_235b_on_128_h100() {
    let forecast = planned(grpo("Qwen3-235B-A22B", "16x8:h100-80g", [16, 32, 16], [256, 8192, 8192]));
    assert!(forecast.busy > 0.9, "{}", forecast.place);
}

#[test]
fn search_offloads_the_optimizer_of_qwen3_30b_on_eight_h100() {
    let forecast = planned(grpo("Qwen3-30B-A3B", "8:h100-80g", [64, 8, 16], [256, 8192, 8192]));
    assert_eq!(training(&forecast).offload, Some(Offload::Optimizer));
    // Master weights and two moments of 30.5 billion parameters.
    assert!(forecast.host.is_some_and(|host| host.offloaded > 366_000_000_000));
}

#[test]
fn small_experts_train_faster_whole_than_in_slices() {
    let job = grpo("Qwen3-30B-A3B", "4x8:h100-80g", [64, 8, 16], [256, 4096, 4096]);
    let [whole, sliced] = ["d8t4e4z1sp", "d8t4z1sp"].map(|layout| seconds(&in_layout(job, layout), Activity::Train));
    assert!(whole < sliced, "{whole} against {sliced}");
}

#[test]
fn search_offloads_no_more_than_the_host_holds() {
    let job = grpo("Llama-3.1-70B", "4x8:h100-80g", [64, 8, 16], [256, 2048, 2048]);
    let mut cluster = job.cluster();
    cluster.device.host_memory = 1;
    let result = job.with_calls(&cluster, |calls| search(calls, &[], &BRIEF));
    assert_eq!(result.expect("it fits").best.host.map(|host| host.offloaded), Some(0));
}

#[test]
fn context_parallelism_fits_a_32b_model_at_128k_tokens() {
    let job = grpo("Qwen2.5-32B", "16x8:h100-80g", [32, 8, 32], [1024, 130_048, 130_048]);
    let forecast = planned(job);
    assert!(forecast.busy > 0.9, "{}", forecast.place);
    // Without recomputation one rank's activations of a response take several times a GPU.
    let fits = |layout| in_layout(job, layout).peak().expect("devices").total() < forecast.device_memory;
    assert_eq!(["d16t8z1sp", "d16t8c8z1sp"].map(fits), [false, true]);
}

#[test]
fn search_uses_context_parallelism_for_few_long_sequences() {
    // The responses are short, or sampling would take nearly all the time, and a simpler plan would do.
    let forecast = planned(grpo("Qwen2.5-32B", "16x8:h100-80g", [2, 2, 2], [130_048, 1024, 1024]));
    assert!(training(&forecast).cp > 1, "{}", forecast.place);
}

#[test]
fn search_keeps_devices_busy_on_large_batches_of_long_responses() {
    for job in [
        grpo("Qwen2.5-32B", "16x8:h100-80g", [512, 16, 32], [256, 8000, 20480]),
        grpo("Qwen3-30B-A3B", "4x8:h100-80g", [512, 16, 32], [256, 5000, 8192]),
    ] {
        let forecast = planned(job);
        assert!(forecast.busy > 0.9, "{}", forecast.place);
    }
}

#[test]
fn search_fits_ppo_with_two_70b_models_on_128_a100() {
    let job = grpo("Llama-3.1-70B", "16x8:a100-80g", [512, 1, 128], [128; 3]);
    let forecast = planned(Job { program: PPO, ..job });
    assert!(forecast.busy > 0.8, "{}", forecast.place);
}

#[test]
fn search_scores_with_zero_3_where_memory_is_short() {
    let job = grpo("Qwen2.5-32B", "4x8:a100-80g", [512, 1, 128], [128; 3]);
    let forecast = planned(Job { program: PPO, ..job });

    let mut scoring = forecast.spans.iter().filter(|span| span.kind == Activity::Score);
    assert!(scoring.any(|span| span.layout.contains("z3")), "{}", forecast.place);
}

#[test]
fn experts_across_replicas_take_less_memory_and_time_than_zero_3_between_machines() {
    let job = grpo("Qwen3-30B-A3B", "8x8:h100-80g", [64, 8, 8], [256, 1024, 1024]);
    let [whole, divided, gathered] = ["d8t8z1sp", "d8t8e64z1sp", "d8t8z3sp"].map(|layout| in_layout(job, layout));
    let gradients = |forecast: &Forecast| forecast.peak().expect("devices").gradients;
    assert!(5 * gradients(&divided) < gradients(&whole));
    assert!(seconds(&divided, Activity::Train) < seconds(&gathered, Activity::Train));
}

#[test]
fn forecast_overlaps_training_collectives_partly_with_compute() {
    // Each layer has four collectives of these bytes for a token: all-reduces of its residual, or all-to-alls of its eight copies.
    let dense = 32.0 * 4.0 * (2.0 * 7.0 / 8.0 * 4096.0 * 2.0);
    let moe = 48.0 * 4.0 * (7.0 / 8.0 * 8.0 * 2048.0 * 2.0) / 8.0;

    for (model, layout, bytes, exposed) in
        [("Llama-3.1-8B", "t8", dense, 0.6..0.7), ("Qwen3-30B-A3B", "d8e8z1", moe, 0.4..0.7)]
    {
        let job = grpo(model, "8:b200", [64, 8, 64], [256, 4096, 4096]);
        let training_at = |bandwidth| {
            let mut cluster = job.cluster();
            cluster.device.inside.bandwidth = bandwidth;
            job.with_calls(&cluster, |calls| {
                let placement = Placement::symmetric(calls.costs.workload.graph, layout.parse().expect("a layout"));
                seconds(&Forecast::new(calls, &placement), Activity::Train)
            })
        };

        let blocking = 64.0 * (256.0 + 8.0 * 4096.0) * bytes / 1e13;
        let share = (training_at(1e13) - training_at(f64::INFINITY)) / blocking;
        assert!(exposed.contains(&share), "{model}: {share}");
    }
}

#[test]
fn training_gains_from_more_replicas_than_prompts() {
    let on = |on, layout| {
        let job = grpo("Llama-3.1-8B", on, [16, 32, 16], [256, 2000, 8192]);
        seconds(&in_layout(job, layout), Activity::Train)
    };
    assert!(on("8x8:h100-80g", "d64z1") < 0.4 * on("2x8:h100-80g", "d16z1"));
}

#[test]
fn long_tail_slows_sampling_but_not_training() {
    let [even, uneven] = [2000, 16384]
        .map(|limit| in_layout(grpo("Llama-3.1-8B", "2x8:h100-80g", [64, 8, 64], [256, 2000, limit]), "d8t2z1sp"));
    let ratio = |kind| seconds(&uneven, kind) / seconds(&even, kind);
    assert!(ratio(Activity::Generate) > 3.0, "{}", ratio(Activity::Generate));
    assert!((1.0..1.25).contains(&ratio(Activity::Train)), "{}", ratio(Activity::Train));
}

#[test]
fn decoding_reads_a_long_prompt_once_for_several_responses() {
    let [pairs, fours] = [[32, 2, 32], [16, 4, 16]].map(|batch| {
        // The difference of two limits leaves out the prefill.
        let [short, long] = [64, 128].map(|limit| {
            let job = grpo("Llama-3.1-8B", "2:b200", batch, [16384, limit, limit]);
            seconds(&in_layout(job, "t2"), Activity::Generate)
        });
        long - short
    });
    assert!((1.4..2.0).contains(&(pairs / fours)), "{pairs} against {fours}");
}
