//! The comparisons that are Python scripts: whole runs against PyTorch and PEFT, the standard library's Python, and
//! generated files against their generators.

use std::process::Command;

use rlhf_test_support::{executable, ran, root, variable};

/// The tiny checkpoints, from the root of the repository.
const FIXTURES: &str = "interpreter/runtime/tests/fixtures";

/// Runs a command in the root of the repository, and fails with its output unless it succeeds.
pub fn assert_succeeds(command: &mut Command) {
    let output = command.current_dir(root()).output();
    let ran = ran(output.unwrap_or_else(|e| panic!("{command:?}: {e}")));
    assert!(ran.code == 0, "{command:?} ended with {}:\n{}{}", ran.code, ran.out, ran.err);
}

fn python() -> Command {
    Command::new(variable("RLHF_PYTHON"))
}

/// Runs a script of `tests/reference` that trains the tiny checkpoints with `rlhf`.
fn assert_runs_agree(script: &str) {
    assert_succeeds(&mut comparison(script));
}

fn comparison(script: &str) -> Command {
    let mut command = python();
    command.arg(format!("tests/reference/{script}")).arg(executable("rlhf")).arg(FIXTURES);
    command
}

#[test]
fn stored_grpo_step_is_that_of_pytorch() {
    assert_succeeds(python().args(["tests/reference/grpo_step.py", "check", &format!("{FIXTURES}/grpo_step")]));
}

#[test]
fn slow_softmax_and_broadcast_sums_are_those_of_pytorch() {
    assert_succeeds(python().arg("tests/reference/softmax.py").arg(executable("rlhf")));
}

#[test]
fn slow_every_family_trains_as_in_pytorch() {
    assert_runs_agree("family_training.py");
}

#[test]
fn slow_losses_over_the_vocabulary_train_as_in_pytorch() {
    assert_runs_agree("vocabulary.py");
}

#[test]
fn slow_reward_models_score_conversations_as_in_transformers() {
    assert_succeeds(python().arg("tests/reference/reward_models.py").arg(executable("rlhf")));
}

#[test]
fn slow_answer_verb_has_the_tokens_of_transformers_for_open_ends_and_episodes() {
    assert_succeeds(python().arg("tests/reference/answer_forms.py").arg(executable("rlhf")));
}

#[test]
fn slow_inspect_flag_records_the_gradients_of_pytorch() {
    assert_runs_agree("inspected_gradients.py");
}

#[test]
fn slow_mixture_has_the_loss_and_the_gradient_norm_of_pytorch() {
    assert_runs_agree("mixture_step.py");
}

#[test]
fn slow_hpt_has_the_losses_and_updates_of_pytorch() {
    assert_runs_agree("hybrid_updates.py");
}

#[test]
fn slow_reported_flops_are_those_that_pytorch_counts() {
    assert_runs_agree("flop_counts.py");
}

#[test]
fn chat_server_notices_a_client_that_left_during_its_answer() {
    assert_succeeds(python().args(["-B", "tests/agents/late_hang_up.py"]));
}

#[test]
fn chat_server_refuses_bad_requests_and_serves_its_agent_meanwhile() {
    assert_succeeds(python().args(["-B", "tests/agents/bad_requests.py"]));
}

#[test]
fn slow_renormalized_sampling_trains_as_in_pytorch() {
    assert_runs_agree("truncation.py");
}

#[test]
fn slow_prefixes_have_the_log_probabilities_of_transformers() {
    assert_runs_agree("prefixes.py");
}

#[test]
fn slow_partial_rollouts_have_the_scores_of_each_weight_version() {
    assert_runs_agree("partial_rollouts.py");
}

#[test]
fn replayed_routing_trains_as_with_forced_experts_in_pytorch() {
    assert_runs_agree("routing_replay.py");
}

#[test]
fn slow_routing_is_replayed_in_every_moe_family_and_layout() {
    assert_succeeds(comparison("routing_replay.py").arg("--all"));
}

#[test]
fn slow_keyed_reductions_joins_and_pools_agree_with_numpy() {
    assert_runs_agree("comparisons.py");
}

#[test]
fn slow_adapters_give_the_same_numbers_in_peft() {
    assert_runs_agree("adapter_runs.py");
}

#[test]
fn slow_adapters_of_tokens_and_heads_give_the_same_numbers_in_peft() {
    assert_runs_agree("table_adapters.py");
}

#[test]
fn slow_saved_models_generate_as_the_run_and_unused_parts_are_named() {
    assert_runs_agree("saved_models.py");
}

#[test]
fn maths_verifier_judges_known_answers() {
    assert_succeeds(Command::new(variable("RLHF_TOOLS_PYTHON")).arg("stdlib/tests/maths_test.py"));
}

#[test]
fn calculator_and_the_countdown_verifier_judge_known_answers() {
    assert_succeeds(python().arg("stdlib/tests/arithmetic_test.py"));
}

#[cfg(target_os = "linux")]
#[test]
fn compiled_attention_keeps_its_bandwidth() {
    assert_succeeds(Command::new(root().join("bench/sass")).arg("--check"));
}

#[test]
fn shipped_sums_equal_their_generator() {
    assert_succeeds(python().args(["algorithms/data/make_sums.py", "--check"]));
}
