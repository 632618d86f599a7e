//! The page and the stage of each diagnostic code, and the rules that read a finished graph.
//!
//! A graph rule reads only the graph, so it sees through functions and names. A page explains its code, with an example
//! that fails and one that passes. The examples are tests: one without a `step` is put into a small program.

mod allow;
mod analysis;
mod e024_not_linear_over_rows;
mod e027_prompt_not_known_early;
mod e028_one_choice_per_round;
mod gradients;
mod l002_unused_param;
mod l006_constant_metric;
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
mod reward_record;
mod signs;
mod trial;

pub(crate) use allow::allow;
pub use allow::{allowed, allowed_within};
pub(crate) use l002_unused_param::check as ineffective_overrides;
pub(crate) use reward_record::record_rewards;

use crate::diag::{Code, Diagnostic};
use crate::graph::Graph;
use crate::source::Sources;
use analysis::Analysis;

/// Each entry is `Variant file: Stage`, for a variant of [`Code`]. The page is `file.md`, and a stage's function is in `file.rs`.
macro_rules! rules {
    ($($code:ident $file:ident: $stage:ident $(($check:ident))?,)*) => {
        /// Every rule, in the order of the codes.
        pub static RULES: &[Rule] = &[$(Rule {
            code: Code::$code.as_str(),
            file: concat!(stringify!($file), ".md"),
            page: include_str!(concat!(stringify!($file), ".md")),
            stage: Stage::$stage $(($file::$check))?,
        },)*];
    };
}

rules! {
    UnreadableData d300_unreadable_data: Outside,
    MissingColumn d301_missing_column: Outside,
    WrongColumnType d302_wrong_column_type: Outside,
    TextTruncated d303_text_truncated: Outside,
    ResponseCutEntirely d304_response_cut_entirely: Outside,
    NoSupervisedToken d305_no_supervised_token: Outside,
    DoubleBos d306_double_bos: Outside,
    TemplateNotAPrefix d308_template_not_a_prefix: Outside,
    TemplateAppliedTwice d309_template_applied_twice: Outside,
    NoTemplate d310_no_template: Outside,
    UnknownRole d311_unknown_role: Outside,
    RewardUnresolvable d312_reward_unresolvable: Outside,
    RewardNeverPositive d313_reward_never_positive: Outside,
    TooFewRows d314_too_few_rows: Outside,
    NoCheckpoint d315_no_checkpoint: Outside,
    NoToolsInTemplate d316_no_tools_in_template: Outside,
    NoReplyInTemplate d317_no_reply_in_template: Outside,
    EndInsideResponse d318_end_inside_response: Outside,
    EndNotKnown d319_end_not_known: Outside,
    TokenWithoutEmbedding d320_token_without_embedding: Outside,
    UnknownTemplateOption d321_unknown_template_option: Outside,
    ColumnGivesNone d322_column_gives_none: Outside,
    NotChecked d323_not_checked: Outside,
    TextNotRead d324_text_not_read: Outside,
    UnmarkedThought d325_unmarked_thought: Outside,
    UnseenMedia d326_unseen_media: Outside,
    PromptedInOtherFormat d327_prompted_in_other_format: Outside,
    ImagesWithoutTower d328_images_without_tower: Outside,
    InvalidImage d329_invalid_image: Outside,
    AdapterAsStart d330_adapter_as_start: Outside,
    RewardArgument d331_reward_argument: Outside,
    RewardCheated d332_reward_cheated: Outside,
    EmptyPrompt d333_empty_prompt: Outside,
    EmptyThought d334_empty_thought: Outside,
    UnbalancedLabels d335_unbalanced_labels: Outside,
    UnmatchedText d336_unmatched_text: Outside,
    UnreadPart d339_unread_part: Outside,
    Syntax e001_syntax: Compiler,
    UnknownName e010_unknown_name: Compiler,
    DuplicateName e011_duplicate_name: Compiler,
    UnknownParam e012_unknown_param: Compiler,
    BadValue e013_bad_value: Compiler,
    Cycle e014_cycle: Compiler,
    TooLarge e015_too_large: Compiler,
    WrongArguments e016_wrong_arguments: Compiler,
    WrongType e017_wrong_type: Compiler,
    BadOption e018_bad_option: Compiler,
    MissingParam e019_missing_param: Compiler,
    UnnamedCall e020_unnamed_call: Compiler,
    TrainedTwice e021_trained_twice: Compiler,
    NothingToMinimize e022_nothing_to_minimize: Compiler,
    ReadAfterTraining e023_read_after_training: Compiler,
    NotLinearOverRows e024_not_linear_over_rows: Graph(check),
    Misplaced e025_misplaced: Compiler,
    NoOptimizer e026_no_optimizer: Compiler,
    PromptNotKnownEarly e027_prompt_not_known_early: Graph(check),
    OneChoicePerRound e028_one_choice_per_round: Graph(check),
    NoSuchAxis e030_no_such_axis: Compiler,
    RaggedMismatch e031_ragged_mismatch: Compiler,
    NotAScalar e032_not_a_scalar: Compiler,
    WrongModel e033_wrong_model: Compiler,
    RewardSignature e034_reward_signature: Compiler,
    TokensRemain e035_tokens_remain: Compiler,
    WrongKindOfAxis e036_wrong_kind_of_axis: Compiler,
    AxisBracket e037_axis_bracket: Compiler,
    Import e040_import: Compiler,
    BadRegex e041_bad_regex: Compiler,
    TaskMismatch e042_task_mismatch: Compiler,
    UnusedBinding l001_unused_binding: Compiler,
    UnusedParam l002_unused_param: Compiler,
    UnusedModel l003_unused_model: Compiler,
    ShadowedName l004_shadowed_name: Compiler,
    ShadowedBuiltin l005_shadowed_builtin: Compiler,
    ConstantMetric l006_constant_metric: Graph(check),
    UnexplainedAllow l007_unexplained_allow: Compiler,
    UselessAllow l008_useless_allow: Compiler,
    UnchangingState l011_unchanging_state: Compiler,
    ImpossibleCase l012_impossible_case: Compiler,
    PlainStaleness l014_plain_staleness: Compiler,
    PausedEpisodes l015_paused_episodes: Graph(check),
    MisplacedArgument l016_misplaced_argument: Compiler,
    FailedExample l017_failed_example: Outside,
    GuessedSecret l018_guessed_secret: Outside,
    AmbiguousInput l019_ambiguous_input: Outside,
    MetricOnlyCall l020_metric_only_call: Compiler,
    AmbiguousReward l021_ambiguous_reward: Compiler,
    UnanchoredPolicy m101_unanchored_policy: Graph(check),
    VersionMixup m102_version_mixup: Graph(check),
    TemperatureMismatch m103_temperature_mismatch: Graph(check),
    TruncatedSampling m104_truncated_sampling: Graph(check),
    LiveAdvantage m105_live_advantage: Graph(check),
    LossIgnoresModel m106_loss_ignores_model: Graph(check),
    FrozenTrained m107_frozen_trained: Compiler,
    GroupOfOne m108_group_of_one: Graph(check),
    UnguardedDivision m109_unguarded_division: Graph(check),
    IndivisibleBatch m110_indivisible_batch: Compiler,
    StaleRatio m111_stale_ratio: Graph(check),
    LengthWeightedLoss m112_length_weighted_loss: Graph(check),
    UnscaledSum m113_unscaled_sum: Graph(check),
    KlDirection m114_kl_direction: Graph(check),
    SelfReference m115_self_reference: Graph(check),
    CriticTargetLive m116_critic_target_live: Graph(check),
    NoisyEval m117_noisy_eval: Graph(check),
    TrainTestOverlap m118_train_test_overlap: GraphAndData(check),
    ContextOverflow m119_context_overflow: Outside,
    TokenizerMismatch m120_tokenizer_mismatch: Outside,
    UnusedReward m121_unused_reward: Graph(check),
    UnboundedReward m122_unbounded_reward: Graph(check),
    RewardIntoTokenAxis m123_reward_into_token_axis: Graph(check),
    LargeStep m124_large_step: Graph(check),
    ObjectiveSign m125_objective_sign: Graph(check),
    DeadTerm m126_dead_term: Graph(check),
    KlSign m127_kl_sign: Graph(check),
    PreferenceSides m128_preference_sides: Graph(check),
    LooseClip m129_loose_clip: Graph(check),
    BaselineAcrossPrompts m130_baseline_across_prompts: Graph(check),
    TemplateMismatch m131_template_mismatch: Graph(check),
    PromptInResponse m132_prompt_in_response: Graph(check),
    RewardTwice m133_reward_twice: Graph(check),
    NoneInLoss m134_none_in_loss: Graph(check),
    LiteralBraces m135_literal_braces: Graph(check),
    MatchWithMarks m136_match_with_marks: Graph(check),
    AnswerInPrompt m137_answer_in_prompt: Graph(check),
    EqualResponses m138_equal_responses: Graph(check),
    KlTwice m139_kl_twice: Graph(check),
    MalformedKl m140_malformed_kl: Graph(check),
    StaleWithoutWeight m141_stale_without_weight: Graph(check),
    StaleTrustRegion m142_stale_trust_region: Graph(check),
    ConstantInRun m143_constant_in_run: Graph(check),
    PatternMismatch m144_pattern_mismatch: Graph(check),
    FailedTrial m145_failed_trial: Graph(check),
    FlatEvaluation m147_flat_evaluation: Graph(check),
    RatioAcrossPrompts m148_ratio_across_prompts: Graph(check),
    DroppedContext m149_dropped_context: Graph(check),
    SampledAfterEnd m150_sampled_after_end: Graph(check),
    OutOfMemory p201_out_of_memory: Outside,
    HeadsNotDivisible p202_heads_not_divisible: Outside,
    KvHeadsReplicated p203_kv_heads_replicated: Outside,
    UnevenStages p204_uneven_stages: Outside,
    MeshConflict p205_mesh_conflict: Plan(check),
    NoSuchGpu p206_no_such_gpu: Plan(check),
    TpAcrossNodes p207_tp_across_nodes: Plan(check),
    IdleMesh p208_idle_mesh: Outside,
    ReallocHeavy p209_realloc_heavy: Outside,
    IdleReplicas p210_idle_replicas: Plan(check),
    KvTooSmall p211_kv_too_small: Outside,
    StalePlan p212_stale_plan: Outside,
    OffloadOnPath p213_offload_on_path: Outside,
    UnknownCall p214_unknown_call: Plan(check),
    ScheduleChangesMath p215_schedule_changes_math: Compiler,
    RewardBound p216_reward_bound: Outside,
    LayoutMismatch p217_layout_mismatch: Plan(check),
    IndivisibleExperts p218_indivisible_experts: Outside,
    IdleSetting p219_idle_setting: Plan(check),
    IndivisibleContext p220_indivisible_context: Outside,
    PartialRollouts p221_partial_rollouts: Outside,
    NotFinite r401_not_finite: Outside,
    RankLost r402_rank_lost: Outside,
    RewardFailed r403_reward_failed: Outside,
    RatioDrift r404_ratio_drift: Outside,
    NothingLearnt r405_nothing_learnt: Outside,
    EnvironmentFailed r406_environment_failed: Outside,
    UnlikeGames r407_unlike_games: Outside,
    EngineFailed r408_engine_failed: Outside,
    KernelReplaced r409_kernel_replaced: Outside,
    IgnoredRequestField r410_ignored_request_field: Outside,
    ThoughtInContent r411_thought_in_content: Outside,
    EpisodeRepeated r412_episode_repeated: Outside,
    SideCall r413_side_call: Outside,
    ResponsesTruncated r414_responses_truncated: Outside,
    ThoughtScored r415_thought_scored: Outside,
    ConstantReward r416_constant_reward: Outside,
    HiddenVariable r417_hidden_variable: Outside,
    UnusedCheckpointPart r420_unused_checkpoint_part: Outside,
    UntrainedEndToken r421_untrained_end_token: Outside,
    OtherRoleTrained r422_other_role_trained: Outside,
    SkippedInBaseline r423_skipped_in_baseline: Outside,
    PrefixTrained r424_prefix_trained: Outside,
    EpisodeWithoutPrompt r425_episode_without_prompt: Outside,
    CollectivesFailed r426_collectives_failed: Outside,
    CpuFallback r427_cpu_fallback: Outside,
    AssertionFailed r430_assertion_failed: Outside,
    ConstantAnswer r431_constant_answer: Outside,
    RewardExploited r432_reward_exploited: Outside,
    ChosenLessLikely r433_chosen_less_likely: Outside,
    DirectCopiesHang r434_direct_copies_hang: Outside,
    PromptedUnlikeBase r435_prompted_unlike_base: Outside,
    AveragedMetric r436_averaged_metric: Outside,
    TrainingFileChanged r437_training_file_changed: Outside,
}

/// A diagnostic code with its explanation.
pub struct Rule {
    /// The code as users see it, such as `E031`.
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
        !matches!(self.stage, Stage::Outside)
    }

    /// Whether the code may still be reported after compiling, so that an `allow` is not known to be useless.
    fn is_reported_later(&self) -> bool {
        matches!(self.stage, Stage::Outside | Stage::GraphAndData(_))
    }
}

/// Runs all graph rules, in the order of their codes.
pub(crate) fn check(graph: &Graph, sources: &Sources) -> Vec<Diagnostic> {
    let analysis = Analysis::new(graph, sources);
    let diagnostics = RULES.iter().flat_map(|rule| match rule.stage {
        Stage::Graph(check) | Stage::GraphAndData(check) | Stage::Plan(check) => check(&analysis),
        Stage::Compiler | Stage::Outside => vec![],
    });
    without_consequences(diagnostics.collect())
}

/// Drops the diagnostics whose cause another one reports.
fn without_consequences(mut diagnostics: Vec<Diagnostic>) -> Vec<Diagnostic> {
    // These warnings may disappear once a wrong ratio or gradient is fixed.
    let wrong_gradient = [
        Code::NotLinearOverRows,
        Code::VersionMixup,
        Code::TemperatureMismatch,
        Code::LiveAdvantage,
        Code::LossIgnoresModel,
    ];
    let has_wrong_gradient = diagnostics.iter().any(|d| d.has_code_in(&wrong_gradient));
    if has_wrong_gradient {
        let consequences = [Code::UnanchoredPolicy, Code::StaleRatio, Code::LengthWeightedLoss, Code::UnscaledSum];
        diagnostics.retain(|d| !d.has_code_in(&consequences));
    }

    // The cause of a biased ratio is reported once.
    let biased: Vec<_> =
        diagnostics.iter().filter(|d| d.code == Code::TruncatedSampling).map(Diagnostic::span).collect();
    diagnostics.retain(|d| d.code != Code::EqualResponses || !biased.contains(&d.span()));

    // These rules report the trial's finding more precisely.
    let precise = [
        Code::GroupOfOne,
        Code::SelfReference,
        Code::CriticTargetLive,
        Code::ObjectiveSign,
        Code::DeadTerm,
        Code::PreferenceSides,
        Code::LooseClip,
        Code::BaselineAcrossPrompts,
        Code::MalformedKl,
        Code::ConstantInRun,
    ];
    if has_wrong_gradient || diagnostics.iter().any(|d| d.has_code_in(&precise)) {
        diagnostics.retain(|d| d.code != Code::FailedTrial);
    }

    // An objective with the wrong sign is clipped on the wrong side too.
    if diagnostics.iter().any(|d| d.code == Code::ObjectiveSign) {
        diagnostics.retain(|d| d.code != Code::LooseClip);
    }
    diagnostics
}

/// Runs only the rules about a graph's plan.
pub(crate) fn check_plan(graph: &Graph, sources: &Sources) -> Vec<Diagnostic> {
    let analysis = Analysis::new(graph, sources);
    let diagnostics = RULES.iter().flat_map(|rule| match rule.stage {
        Stage::Plan(check) => check(&analysis),
        _ => vec![],
    });
    diagnostics.collect()
}

/// Whether a graph whose `stale:` was changed is free of E027.
pub fn prompts_are_known_early(graph: &Graph, sources: &Sources) -> bool {
    e027_prompt_not_known_early::check(&Analysis::new(graph, sources)).is_empty()
}
