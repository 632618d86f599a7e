//! The shipped algorithms on users' tasks: the tests of `tests/tasks/`.

use std::process::Command;

use rlhf_test_support::{Scene, executable, root, variable};

use crate::references::assert_succeeds;

fn assert_passes(test: &str) {
    assert_script_passes("tests/tasks/runs.py", test);
}

fn assert_script_passes(script: &str, test: &str) {
    assert_passes_in("RLHF_TOOLS_PYTHON", script, test);
}

/// Runs a test in the Python that a variable names.
fn assert_passes_in(python: &str, script: &str, test: &str) {
    assert_command_passes(Command::new(variable(python)).args([script, test]));
}

fn assert_command_passes(command: &mut Command) {
    let scene = Scene::new();
    let path = std::env::join_paths(["tests/combinations", "setup/python"].map(|folder| root().join(folder)));
    assert_succeeds(
        command
            .env("PYTHONPATH", path.expect("paths"))
            .env("RLHF_PYTHON", variable("RLHF_TOOLS_PYTHON"))
            .env("RLHF_EXECUTABLE", executable("rlhf"))
            .env("RLHF_CACHE", scene.path("cache"))
            .env("HF_HUB_OFFLINE", "1"),
    );
}

#[test]
fn every_algorithm_trains_on_a_csv_with_two_rewards_or_says_why() {
    assert_passes("EveryAlgorithm.test_algorithms_train_on_two_rewards");
}

#[test]
fn slow_every_algorithm_trains_on_a_reward_model_or_says_why() {
    assert_passes("EveryAlgorithm.test_algorithms_train_on_a_reward_model");
}

#[test]
fn slow_every_algorithm_trains_on_an_environment_or_says_why() {
    assert_passes("EveryAlgorithm.test_algorithms_train_on_an_environment");
}

#[test]
fn slow_every_algorithm_trains_on_images_or_says_why() {
    assert_passes("EveryAlgorithm.test_algorithms_train_on_images");
}

#[test]
fn tasks_and_settings_reach_the_run() {
    assert_passes("Runs");
}

#[test]
fn mixtures_keep_the_parts_of_each_task_on_any_ranks() {
    assert_script_passes("tests/tasks/mixtures.py", "Runs");
}

#[test]
fn only_evaluating_needs_no_training_rows_or_state() {
    assert_script_passes("tests/tasks/only_evaluating.py", "Inputs");
}

#[test]
fn only_evaluating_compares_models() {
    assert_script_passes("tests/tasks/only_evaluating.py", "Comparisons");
}

#[test]
fn only_evaluating_is_planned_for_every_algorithm() {
    assert_script_passes("tests/tasks/only_evaluating.py", "Algorithms");
}

#[test]
fn only_evaluating_writes_every_response_in_batches() {
    assert_script_passes("tests/tasks/only_evaluating.py", "Responses");
}

#[test]
fn slow_only_evaluating_needs_no_more_memory_for_more_rows() {
    assert_script_passes("tests/tasks/only_evaluating.py", "Memory");
}

#[test]
fn mixtures_watch_a_task_with_a_share_of_zero() {
    assert_script_passes("tests/tasks/only_evaluating.py", "Watched");
}

#[test]
fn mixtures_sample_all_tasks_together() {
    assert_script_passes("tests/tasks/together.py", "Sampling");
}

#[test]
#[cfg(target_os = "linux")]
fn mixtures_have_the_same_numbers_on_the_stand_in_gpu() {
    assert_command_passes(
        Command::new(variable("RLHF_TOOLS_PYTHON"))
            .args(["tests/tasks/together.py", "StandInGpu"])
            .env("RLHF_CUDA", rlhf_test_support::gpu::libraries())
            .env("RLHF_GPU_COUNT", "1")
            .env("RLHF_DOCTOR", "off"),
    );
}

#[test]
fn mixtures_log_the_truncation_and_the_time_of_each_task() {
    assert_script_passes("tests/tasks/together.py", "Reports");
}

#[test]
fn mixtures_share_equal_rewards_and_environments() {
    assert_script_passes("tests/tasks/together.py", "Sharing");
}

#[test]
fn mixtures_report_each_task() {
    assert_script_passes("tests/tasks/mixtures.py", "Summaries");
}

#[test]
fn mixtures_keep_the_position_of_each_task() {
    assert_script_passes("tests/tasks/mixed_rows.py", "Positions");
}

#[test]
fn mixtures_evaluate_on_no_row_that_any_task_trains_on() {
    assert_script_passes("tests/tasks/mixed_rows.py", "Leaks");
}

#[test]
fn mixtures_warn_of_each_task() {
    assert_script_passes("tests/tasks/mixtures.py", "Warnings");
}

#[test]
fn mixtures_with_mistakes_are_refused() {
    assert_script_passes("tests/tasks/mixtures.py", "Refusals");
}

#[test]
fn served_teachers_score_their_rows_or_name_their_fault() {
    assert_script_passes("tests/tasks/served_teachers.py", "Served");
}

#[test]
fn served_teachers_are_the_named_models() {
    assert_script_passes("tests/tasks/served_teachers.py", "Identity");
}

#[test]
fn served_teachers_replies_are_read_as_they_arrive() {
    assert_script_passes("tests/tasks/served_teachers.py", "Replies");
}

#[test]
fn teachers_divergence_is_evaluated_on_held_out_prompts() {
    assert_script_passes("tests/tasks/teachers.py", "Divergence");
}

#[test]
fn teachers_with_other_templates_are_reported() {
    assert_script_passes("tests/tasks/teachers.py", "Templates");
}

#[test]
fn teachers_without_a_tower_get_only_their_rows() {
    assert_script_passes("tests/tasks/teachers.py", "Images");
}

#[test]
fn likeliest_tokens_of_the_sampler_survive_a_resume() {
    assert_script_passes("tests/tasks/served_teachers.py", "Sampler");
}

#[test]
fn slow_mixtures_work_with_every_algorithm() {
    assert_script_passes("tests/tasks/mixtures.py", "EveryAlgorithm");
}

#[test]
fn row_conditions_choose_what_runs() {
    assert_script_passes("tests/tasks/row_conditions.py", "Choices");
}

#[test]
fn judges_grade_groups_and_rubrics_as_the_guide_says() {
    assert_script_passes("tests/tasks/row_conditions.py", "Recipes");
}

#[test]
fn sft_weight_adds_the_loss_of_the_chosen_responses() {
    assert_script_passes("tests/tasks/algorithm_params.py", "SftWeight");
}

#[test]
fn critic_warmup_leaves_the_policy_unchanged() {
    assert_script_passes("tests/tasks/algorithm_params.py", "CriticWarmup");
}

#[test]
fn ema_moves_the_reference_of_ppo() {
    assert_script_passes("tests/tasks/algorithm_params.py", "Ema");
}

#[test]
fn minibatch_divides_the_updates_of_grpo_and_dapo() {
    assert_script_passes("tests/tasks/algorithm_params.py", "Minibatch");
}

#[test]
fn example_stages_of_ppo_leave_other_rows_alone() {
    assert_script_passes("tests/tasks/algorithm_params.py", "ExampleStages");
}

#[test]
fn hpt_chooses_between_sft_and_grpo_on_a_users_file() {
    assert_script_passes("tests/tasks/hybrid.py", "Hybrid");
}

#[test]
fn hints_reach_the_prompts_of_every_task() {
    assert_script_passes("tests/tasks/settings.py", "Hints");
}

#[test]
fn paths_are_resolved_from_their_origin() {
    assert_script_passes("tests/tasks/settings.py", "Paths");
}

#[test]
fn unscored_responses_are_left_out_of_reductions() {
    assert_script_passes("tests/tasks/rewards.py", "Unscored");
}

#[test]
fn slow_unscored_responses_have_no_advantage_in_any_algorithm() {
    assert_script_passes("tests/tasks/rewards.py", "EveryAlgorithmUnscored");
}

#[test]
fn leaks_are_absent_from_runs_of_the_command_and_of_python() {
    assert_script_passes("tests/tasks/leaks.py", "Local");
}

#[test]
fn slow_leaks_are_absent_from_the_jobs_of_every_launcher() {
    assert_script_passes("tests/tasks/leaks.py", "Launched");
}

#[test]
fn slow_trackers_get_samples_on_request() {
    assert_script_passes("tests/tasks/leaks.py", "Requested");
}

#[test]
fn slow_reward_diagnostics_name_failures_constants_and_hidden_variables() {
    assert_script_passes("tests/tasks/rewards.py", "Diagnostics");
}

#[test]
fn slow_rewards_handle_edge_cases_of_none_failures_and_named_texts() {
    assert_script_passes("tests/tasks/rewards.py", "EdgeCases");
}

#[test]
fn evaluation_rows_give_the_paired_gain() {
    assert_script_passes("tests/tasks/evaluations.py", "Gains");
}

#[test]
fn slow_evaluation_rows_survive_plans_resuming_and_limits() {
    assert_script_passes("tests/tasks/evaluations.py", "Storage");
}

#[test]
fn inspect_flag_records_a_batch() {
    assert_script_passes("tests/tasks/inspection.py", "Records");
}

#[test]
fn failures_keep_their_evidence() {
    assert_script_passes("tests/tasks/inspection.py", "Failures");
}

#[test]
fn debugging_guide_finds_its_mistake() {
    assert_script_passes("tests/tasks/inspection.py", "Guide");
}

#[test]
fn slow_inspect_flag_bounds_the_record_of_long_responses() {
    assert_script_passes("tests/tasks/inspection.py", "LongResponses");
}

#[test]
fn slow_manual_examples_run_as_written() {
    assert_script_passes("tests/tasks/guides.py", "docs");
}

#[test]
fn check_finds_the_cheats_of_a_reward() {
    assert_script_passes("tests/tasks/sound_rewards.py", "Cheats");
}

#[test]
fn failed_rewards_never_win() {
    assert_script_passes("tests/tasks/sound_rewards.py", "Failures");
}

#[test]
fn rewards_get_the_arguments_that_they_expect() {
    assert_script_passes("tests/tasks/sound_rewards.py", "Arguments");
}

#[test]
fn scores_keep_their_parts() {
    assert_script_passes("tests/tasks/sound_rewards.py", "Parts");
}

#[test]
fn slow_guard_explains_a_stalled_run() {
    assert_script_passes("tests/tasks/progress.py", "Stalls");
}

#[test]
fn summary_compares_with_the_right_baseline() {
    assert_script_passes("tests/tasks/progress.py", "Baselines");
}

#[test]
fn advice_fits_the_command() {
    assert_script_passes("tests/tasks/progress.py", "Advice");
}

#[test]
fn measure_is_reported_and_not_trained_on() {
    assert_script_passes("tests/tasks/sound_rewards.py", "Measure");
}

#[test]
fn edited_epochs_use_each_row_once() {
    assert_script_passes("tests/tasks/row_identities.py", "EditedEpochs");
}

#[test]
fn slow_edited_epochs_use_each_row_once_for_many_seeds() {
    assert_script_passes("tests/tasks/row_identities.py", "ManyEditedEpochs");
}

#[test]
fn rows_keep_their_identity() {
    assert_script_passes("tests/tasks/row_identities.py", "Identities");
}

#[test]
fn rows_are_prepared_before_they_are_counted() {
    assert_script_passes("tests/tasks/row_identities.py", "Preparation");
}

#[test]
fn filled_last_batch_is_the_same_on_three_ranks_and_after_a_kill() {
    assert_script_passes("tests/tasks/usable_rows.py", "SmallFile");
}

#[test]
fn unusable_rows_of_a_large_file_are_left_out_as_they_are_read() {
    assert_script_passes("tests/tasks/usable_rows.py", "LargeFile");
}

#[test]
fn schedule_of_a_large_file_counts_only_its_usable_rows() {
    assert_script_passes("tests/tasks/usable_rows.py", "ManyUnusableRows");
}

#[test]
fn unusable_drawn_rows_are_replaced_and_counted_once() {
    assert_script_passes("tests/tasks/usable_rows.py", "DrawnRows");
}

#[test]
fn long_held_out_prompts_and_chosen_answers_do_not_stop_a_run() {
    assert_script_passes("tests/tasks/usable_rows.py", "LongRows");
}

#[test]
fn unusable_rows_stop_a_run_only_if_they_are_most() {
    assert_script_passes("tests/tasks/usable_rows.py", "Refusals");
}

#[test]
fn epochs_end_with_their_last_rows() {
    assert_script_passes("tests/tasks/usable_rows.py", "Lengths");
}

#[test]
fn trained_tokens_follow_the_rows() {
    assert_script_passes("tests/tasks/row_identities.py", "TrainedTokens");
}

#[test]
fn kto_takes_pairs_and_evaluates_labels() {
    assert_script_passes("tests/tasks/row_identities.py", "Kto");
}

#[test]
fn eval_samples_give_pass_at_k() {
    assert_script_passes("tests/tasks/published_figures.py", "Samples");
}

#[test]
fn sources_are_reported_apart() {
    assert_script_passes("tests/tasks/published_figures.py", "Sources");
}

#[test]
fn evaluations_follow_the_run() {
    assert_script_passes("tests/tasks/published_figures.py", "Output");
}

#[test]
fn branches_keep_the_numbers_of_their_parents() {
    assert_script_passes("tests/tasks/branches.py", "Numbers");
}

#[test]
fn slow_branches_take_changes_or_refuse_them() {
    assert_script_passes("tests/tasks/branches.py", "Changes");
}

#[test]
fn branches_begin_from_stored_formats() {
    assert_script_passes("tests/tasks/branches.py", "Stored");
}

#[test]
fn history_keeps_measures_apart() {
    assert_script_passes("tests/tasks/branches.py", "History");
}

#[test]
fn slow_changes_give_no_gain_and_no_wrong_ratio_with_a_pool() {
    assert_script_passes("tests/tasks/dependencies.py", "Property");
}

#[test]
fn slow_changes_give_no_gain_and_no_wrong_ratio_in_other_programs() {
    assert_script_passes("tests/tasks/dependencies.py", "PropertyOfOtherPrograms");
}

#[test]
fn changes_discard_only_the_values_that_depend_on_them() {
    assert_script_passes("tests/tasks/dependencies.py", "StoredValues");
}

#[test]
fn changed_cells_are_found_in_stored_formats() {
    assert_script_passes("tests/tasks/dependencies.py", "Formats");
}

#[test]
fn next_stage_inherits_from_its_parent_and_is_compared_with_it() {
    assert_script_passes("tests/tasks/dependencies.py", "Stages");
}

#[test]
fn means_lengths_and_empty_cells_hide_nothing() {
    assert_script_passes("tests/tasks/hidden_values.py", "HiddenValues");
}

#[test]
fn saved_models_are_prompted_alike_in_transformers_and_peft() {
    assert_passes_in("RLHF_PYTHON", "tests/reference/saved_prompts.py", "Cards");
}

#[test]
fn kept_states_follow_age_and_disk() {
    assert_script_passes("tests/tasks/kept_states.py", "Keeping");
}

#[test]
#[cfg(target_os = "linux")]
fn slow_kept_states_and_parents_survive_faults() {
    assert_script_passes("tests/tasks/kept_states.py", "Faults");
}

#[test]
#[cfg(target_os = "linux")]
fn slow_kept_states_and_parents_survive_many_faults() {
    assert_script_passes("tests/tasks/kept_states.py", "ManyFaults");
}

#[test]
fn health_signs_match_pytorch() {
    assert_passes_in("RLHF_PYTHON", "tests/reference/health_signs.py", "Signs");
}

#[test]
fn rows_of_every_format_reach_the_model_or_are_refused() {
    assert_script_passes("tests/tasks/row_invariant.py", "Invariant");
}

#[test]
fn row_faults_are_told_from_mentions() {
    assert_script_passes("tests/tasks/row_faults.py", "FirstRows");
}

#[test]
fn row_faults_stop_a_run_in_any_row() {
    assert_script_passes("tests/tasks/row_faults.py", "LateRows");
}

#[test]
fn shared_prefixes_are_computed_once() {
    assert_script_passes("tests/tasks/less_work.py", "Prefixes");
}

#[test]
fn agent_history_is_computed_once() {
    assert_script_passes("tests/tasks/agent_tokens.py", "AgentTokens");
}

#[test]
fn unread_responses_are_skipped() {
    assert_script_passes("tests/tasks/less_work.py", "Demand");
}

#[test]
fn slow_adapters_share_a_frozen_base() {
    assert_script_passes("tests/tasks/less_work.py", "SharedBase");
}

#[test]
fn judges_and_services_are_called_early() {
    assert_script_passes("tests/tasks/less_work.py", "EarlyCalls");
}
