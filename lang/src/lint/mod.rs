//! The table of all diagnostic codes, their pages, and the rules that read a finished graph.
//!
//! A graph rule reads only the graph, so it sees through functions and names. A page explains its code, with an example
//! that fails and one that passes. The examples are tests: one without a `step` is put into a small program.

mod allow;
mod analysis;
mod e024_not_linear_over_rows;
mod e027_prompt_not_known_early;
mod e028_one_choice_per_round;
mod gradients;
mod l006_constant_metric;
mod l009_undocumented_param;
mod l010_bare_constant;
mod l013_epochs_with_rounds;
mod l015_paused_episodes;
mod m101_unanchored_policy;
mod m102_version_mixup;
mod m103_temperature_mismatch;
mod m104_truncated_sampling;
mod m105_live_advantage;
mod m106_loss_ignores_model;
mod m108_group_of_one;
mod m109_unguarded_division;
mod m111_stale_ratio;
mod m112_length_weighted_loss;
mod m113_unscaled_sum;
mod m114_kl_direction;
mod m115_self_reference;
mod m116_critic_target_live;
mod m117_noisy_eval;
mod m118_train_test_overlap;
mod m121_unused_reward;
mod m122_unbounded_reward;
mod m123_reward_into_token_axis;
mod m124_large_step;
mod m125_objective_sign;
mod m126_dead_term;
mod m127_kl_sign;
mod m128_preference_sides;
mod m129_loose_clip;
mod m130_baseline_across_prompts;
mod m131_template_mismatch;
mod m132_prompt_in_response;
mod m133_reward_twice;
mod m134_none_in_loss;
mod m135_literal_braces;
mod m136_match_with_marks;
mod m137_answer_in_prompt;
mod m138_equal_responses;
mod m139_kl_twice;
mod m140_malformed_kl;
mod m141_stale_without_weight;
mod m142_stale_trust_region;
mod m143_constant_in_run;
mod m144_pattern_mismatch;
mod m145_failed_trial;
mod m147_flat_evaluation;
mod m148_ratio_across_prompts;
mod m149_dropped_context;
mod m150_sampled_after_end;
mod p205_mesh_conflict;
mod p206_no_such_gpu;
mod p207_tp_across_nodes;
mod p210_idle_replicas;
mod p214_unknown_call;
mod p217_layout_mismatch;
mod p219_idle_setting;
mod ranges;
mod regression;
mod signs;
mod trial;

pub(crate) use allow::allow;
pub use allow::allowed;
pub(crate) use l010_bare_constant::check as bare_constants;

use crate::diag::Diagnostic;
use crate::graph::Graph;
use crate::source::Sources;
use analysis::Analysis;

/// Each entry is `CODE file: Stage`. The page is `file.md`, and a stage's function is in `file.rs`.
macro_rules! rules {
    ($($code:ident $file:ident: $stage:ident $(($check:ident))?,)*) => {
        /// Every rule, in the order of the codes.
        pub static RULES: &[Rule] = &[$(Rule {
            code: stringify!($code),
            file: concat!(stringify!($file), ".md"),
            page: include_str!(concat!(stringify!($file), ".md")),
            stage: Stage::$stage $(($file::$check))?,
        },)*];
    };
}

rules! {
    D300 d300_unreadable_data: Outside,
    D301 d301_missing_column: Outside,
    D302 d302_wrong_column_type: Outside,
    D303 d303_text_truncated: Outside,
    D304 d304_response_cut_entirely: Outside,
    D305 d305_no_supervised_token: Outside,
    D306 d306_double_bos: Outside,
    D308 d308_template_not_a_prefix: Outside,
    D309 d309_template_applied_twice: Outside,
    D310 d310_no_template: Outside,
    D311 d311_unknown_role: Outside,
    D312 d312_reward_unresolvable: Outside,
    D313 d313_reward_never_positive: Outside,
    D314 d314_too_few_rows: Outside,
    D315 d315_no_checkpoint: Outside,
    D316 d316_no_tools_in_template: Outside,
    D317 d317_no_reply_in_template: Outside,
    D318 d318_end_inside_response: Outside,
    D319 d319_end_not_known: Outside,
    D320 d320_token_without_embedding: Outside,
    D321 d321_unknown_template_option: Outside,
    D322 d322_column_gives_none: Outside,
    D323 d323_not_checked: Outside,
    D324 d324_text_not_read: Outside,
    D325 d325_unmarked_thought: Outside,
    D326 d326_unseen_media: Outside,
    D327 d327_prompted_in_other_format: Outside,
    D328 d328_images_without_tower: Outside,
    D329 d329_invalid_image: Outside,
    D330 d330_adapter_as_start: Outside,
    D339 d339_unread_part: Outside,
    E001 e001_syntax: Compiler,
    E010 e010_unknown_name: Compiler,
    E011 e011_duplicate_name: Compiler,
    E012 e012_unknown_param: Compiler,
    E013 e013_bad_value: Compiler,
    E014 e014_cycle: Compiler,
    E015 e015_too_large: Compiler,
    E016 e016_wrong_arguments: Compiler,
    E017 e017_wrong_type: Compiler,
    E018 e018_bad_option: Compiler,
    E019 e019_missing_param: Compiler,
    E020 e020_unnamed_call: Compiler,
    E021 e021_trained_twice: Compiler,
    E022 e022_nothing_to_minimize: Compiler,
    E023 e023_read_after_training: Compiler,
    E024 e024_not_linear_over_rows: Graph(check),
    E025 e025_misplaced: Compiler,
    E026 e026_no_optimizer: Compiler,
    E027 e027_prompt_not_known_early: Graph(check),
    E028 e028_one_choice_per_round: Graph(check),
    E030 e030_no_such_axis: Compiler,
    E031 e031_ragged_mismatch: Compiler,
    E032 e032_not_a_scalar: Compiler,
    E033 e033_wrong_model: Compiler,
    E034 e034_reward_signature: Compiler,
    E035 e035_tokens_remain: Compiler,
    E036 e036_wrong_kind_of_axis: Compiler,
    E037 e037_axis_bracket: Compiler,
    E040 e040_import: Compiler,
    E041 e041_bad_regex: Compiler,
    E042 e042_task_mismatch: Compiler,
    L001 l001_unused_binding: Compiler,
    L002 l002_unused_param: Compiler,
    L003 l003_unused_model: Compiler,
    L004 l004_shadowed_name: Compiler,
    L005 l005_shadowed_builtin: Compiler,
    L006 l006_constant_metric: Graph(check),
    L007 l007_unexplained_allow: Compiler,
    L008 l008_useless_allow: Compiler,
    L009 l009_undocumented_param: Graph(check),
    L010 l010_bare_constant: Compiler,
    L011 l011_unchanging_state: Compiler,
    L012 l012_impossible_case: Compiler,
    L013 l013_epochs_with_rounds: Graph(check),
    L014 l014_plain_staleness: Compiler,
    L015 l015_paused_episodes: Graph(check),
    L016 l016_misplaced_argument: Compiler,
    L017 l017_failed_example: Outside,
    M101 m101_unanchored_policy: Graph(check),
    M102 m102_version_mixup: Graph(check),
    M103 m103_temperature_mismatch: Graph(check),
    M104 m104_truncated_sampling: Graph(check),
    M105 m105_live_advantage: Graph(check),
    M106 m106_loss_ignores_model: Graph(check),
    M107 m107_frozen_trained: Compiler,
    M108 m108_group_of_one: Graph(check),
    M109 m109_unguarded_division: Graph(check),
    M110 m110_indivisible_batch: Compiler,
    M111 m111_stale_ratio: Graph(check),
    M112 m112_length_weighted_loss: Graph(check),
    M113 m113_unscaled_sum: Graph(check),
    M114 m114_kl_direction: Graph(check),
    M115 m115_self_reference: Graph(check),
    M116 m116_critic_target_live: Graph(check),
    M117 m117_noisy_eval: Graph(check),
    M118 m118_train_test_overlap: GraphAndData(check),
    M119 m119_context_overflow: Outside,
    M120 m120_tokenizer_mismatch: Outside,
    M121 m121_unused_reward: Graph(check),
    M122 m122_unbounded_reward: Graph(check),
    M123 m123_reward_into_token_axis: Graph(check),
    M124 m124_large_step: Graph(check),
    M125 m125_objective_sign: Graph(check),
    M126 m126_dead_term: Graph(check),
    M127 m127_kl_sign: Graph(check),
    M128 m128_preference_sides: Graph(check),
    M129 m129_loose_clip: Graph(check),
    M130 m130_baseline_across_prompts: Graph(check),
    M131 m131_template_mismatch: Graph(check),
    M132 m132_prompt_in_response: Graph(check),
    M133 m133_reward_twice: Graph(check),
    M134 m134_none_in_loss: Graph(check),
    M135 m135_literal_braces: Graph(check),
    M136 m136_match_with_marks: Graph(check),
    M137 m137_answer_in_prompt: Graph(check),
    M138 m138_equal_responses: Graph(check),
    M139 m139_kl_twice: Graph(check),
    M140 m140_malformed_kl: Graph(check),
    M141 m141_stale_without_weight: Graph(check),
    M142 m142_stale_trust_region: Graph(check),
    M143 m143_constant_in_run: Graph(check),
    M144 m144_pattern_mismatch: Graph(check),
    M145 m145_failed_trial: Graph(check),
    M146 m146_reversed_credit: Retired,
    M147 m147_flat_evaluation: Graph(check),
    M148 m148_ratio_across_prompts: Graph(check),
    M149 m149_dropped_context: Graph(check),
    M150 m150_sampled_after_end: Graph(check),
    P201 p201_out_of_memory: Outside,
    P202 p202_heads_not_divisible: Outside,
    P203 p203_kv_heads_replicated: Outside,
    P204 p204_uneven_stages: Outside,
    P205 p205_mesh_conflict: Plan(check),
    P206 p206_no_such_gpu: Plan(check),
    P207 p207_tp_across_nodes: Plan(check),
    P208 p208_idle_mesh: Outside,
    P209 p209_realloc_heavy: Outside,
    P210 p210_idle_replicas: Plan(check),
    P211 p211_kv_too_small: Outside,
    P212 p212_stale_plan: Outside,
    P213 p213_offload_on_path: Outside,
    P214 p214_unknown_call: Plan(check),
    P215 p215_schedule_changes_math: Compiler,
    P216 p216_reward_bound: Outside,
    P217 p217_layout_mismatch: Plan(check),
    P218 p218_indivisible_experts: Outside,
    P219 p219_idle_setting: Plan(check),
    P220 p220_indivisible_context: Outside,
    P221 p221_partial_rollouts: Outside,
    R401 r401_not_finite: Outside,
    R402 r402_rank_lost: Outside,
    R403 r403_reward_failed: Outside,
    R404 r404_ratio_drift: Outside,
    R405 r405_nothing_learnt: Outside,
    R406 r406_environment_failed: Outside,
    R407 r407_unlike_games: Outside,
    R408 r408_engine_failed: Outside,
    R409 r409_kernel_replaced: Outside,
    R410 r410_ignored_request_field: Outside,
    R411 r411_thought_in_content: Outside,
    R412 r412_episode_repeated: Outside,
    R413 r413_side_call: Outside,
    R414 r414_responses_truncated: Outside,
    R415 r415_thought_scored: Outside,
    R416 r416_constant_reward: Outside,
    R417 r417_hidden_variable: Outside,
    R418 r418_stripped_token: Outside,
    R420 r420_unused_checkpoint_part: Outside,
    R421 r421_untrained_end_token: Outside,
    R422 r422_other_role_trained: Outside,
    R423 r423_skipped_in_baseline: Outside,
    R424 r424_prefix_trained: Outside,
    R425 r425_episode_without_prompt: Outside,
    R426 r426_collectives_failed: Outside,
    R430 r430_assertion_failed: Outside,
}

/// A diagnostic code with its explanation.
pub struct Rule {
    pub code: &'static str,
    /// The page's file in this folder.
    pub file: &'static str,
    /// Markdown, beginning with `# CODE: name`.
    pub page: &'static str,
    stage: Stage,
}

/// The stage that reports a code.
enum Stage {
    /// The parser or `sema`.
    Compiler,
    Graph(Check),
    /// A graph rule that also runs for a plan in a separate file.
    Plan(Check),
    /// A graph rule whose code the data checks also report.
    GraphAndData(Check),
    /// Another crate, since it needs data, checkpoints, devices or a run.
    Outside,
    /// No stage: the trial, M145, has replaced the rule. Its code stays valid in `allow`.
    Retired,
}

type Check = fn(&Analysis) -> Vec<Diagnostic>;

impl Rule {
    /// The rule with this code or name, in any case.
    pub fn find(word: &str) -> Option<&'static Rule> {
        let by_code = RULES.iter().find(|r| r.code.eq_ignore_ascii_case(word));
        by_code.or_else(|| RULES.iter().find(|r| r.name().eq_ignore_ascii_case(word)))
    }

    /// The rule's name, such as `ragged-mismatch`.
    pub fn name(&self) -> &'static str {
        let title = self.page.lines().next().unwrap_or_default();
        title.split_once(": ").map_or(title, |(_, name)| name)
    }

    /// Whether the rule needs only the program's text.
    pub fn is_static(&self) -> bool {
        !matches!(self.stage, Stage::Outside | Stage::Retired)
    }

    /// Whether the code is no longer reported.
    pub fn is_retired(&self) -> bool {
        matches!(self.stage, Stage::Retired)
    }

    /// Whether the code may still be reported after compiling, so that an `allow` is not known to be useless.
    fn is_reported_later(&self) -> bool {
        matches!(self.stage, Stage::Outside | Stage::GraphAndData(_))
    }
}

/// Whether a diagnostic says nothing about correctness, so that only editors show it.
pub fn is_editor_only(diagnostic: &Diagnostic) -> bool {
    diagnostic.code == "L010"
}

/// Runs all graph rules, in the order of their codes.
pub(crate) fn check(graph: &Graph, sources: &Sources) -> Vec<Diagnostic> {
    let analysis = Analysis::new(graph, sources);
    let found = RULES.iter().flat_map(|rule| match rule.stage {
        Stage::Graph(check) | Stage::GraphAndData(check) | Stage::Plan(check) => check(&analysis),
        Stage::Compiler | Stage::Outside | Stage::Retired => vec![],
    });
    let mut found: Vec<Diagnostic> = found.collect();
    // These warnings may disappear once a wrong ratio or gradient is fixed.
    let broken = |d: &Diagnostic| matches!(d.code.as_str(), "E024" | "M102" | "M103" | "M105" | "M106");
    if found.iter().any(broken) {
        found.retain(|d| !matches!(d.code.as_str(), "M101" | "M111" | "M112" | "M113"));
    }
    // The cause of a biased ratio is reported once.
    let biased: Vec<_> = found.iter().filter(|d| d.code == "M104").map(Diagnostic::span).collect();
    found.retain(|d| d.code != "M138" || !biased.contains(&d.span()));
    // These rules report the trial's finding more precisely.
    let precise = ["M108", "M115", "M116", "M125", "M126", "M128", "M129", "M130", "M140", "M143"];
    if found.iter().any(|d| broken(d) || precise.contains(&d.code.as_str())) {
        found.retain(|d| d.code != "M145");
    }
    // An objective with the wrong sign is clipped on the wrong side too.
    if found.iter().any(|d| d.code == "M125") {
        found.retain(|d| d.code != "M129");
    }
    found
}

/// Runs only the rules about a graph's plan.
pub(crate) fn check_plan(graph: &Graph, sources: &Sources) -> Vec<Diagnostic> {
    let analysis = Analysis::new(graph, sources);
    let found = RULES.iter().flat_map(|rule| match rule.stage {
        Stage::Plan(check) => check(&analysis),
        _ => vec![],
    });
    found.collect()
}

/// Whether a graph whose `stale:` was changed is free of E027.
pub fn prompts_are_known_early(graph: &Graph, sources: &Sources) -> bool {
    e027_prompt_not_known_early::check(&Analysis::new(graph, sources)).is_empty()
}
