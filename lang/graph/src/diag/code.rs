//! The table of diagnostic codes. A variant has the name of its page in `lang/src/lint/`.

use std::fmt;

macro_rules! codes {
    ($($text:ident $variant:ident,)*) => {
        /// A kind of diagnostic that has a page. It is shown and stored as a letter and three digits, such as `E010`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum Code {
            $(#[doc = concat!("See `rlhf explain ", stringify!($text), "`.")] $variant,)*
        }

        impl Code {
            /// Every code, in the order of their texts.
            pub const ALL: &[Code] = &[$(Code::$variant,)*];

            /// The code as it is shown and stored.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Code::$variant => stringify!($text),)*
                }
            }

            /// The code with this text, if this version of rlhf has it.
            pub fn parse(text: &str) -> Option<Code> {
                match text {
                    $(stringify!($text) => Some(Code::$variant),)*
                    _ => None,
                }
            }
        }
    };
}

codes! {
    // Data, tokenizers and checkpoints.
    D300 UnreadableData,
    D301 MissingColumn,
    D302 WrongColumnType,
    D303 TextTruncated,
    D304 ResponseCutEntirely,
    D305 NoSupervisedToken,
    D306 DoubleBos,
    D308 TemplateNotAPrefix,
    D309 TemplateAppliedTwice,
    D310 NoTemplate,
    D311 UnknownRole,
    D312 RewardUnresolvable,
    D313 RewardNeverPositive,
    D314 TooFewRows,
    D315 NoCheckpoint,
    D316 NoToolsInTemplate,
    D317 NoReplyInTemplate,
    D318 EndInsideResponse,
    D319 EndNotKnown,
    D320 TokenWithoutEmbedding,
    D321 UnknownTemplateOption,
    D322 ColumnGivesNone,
    D323 NotChecked,
    D324 TextNotRead,
    D325 UnmarkedThought,
    D326 UnseenMedia,
    D327 PromptedInOtherFormat,
    D328 ImagesWithoutTower,
    D329 InvalidImage,
    D330 AdapterAsStart,
    D331 RewardArgument,
    D332 RewardCheated,
    D333 EmptyPrompt,
    D334 EmptyThought,
    D335 UnbalancedLabels,
    D336 UnmatchedText,
    D339 UnreadPart,

    // Errors in the language.
    E001 Syntax,
    E010 UnknownName,
    E011 DuplicateName,
    E012 UnknownParam,
    E013 BadValue,
    E014 Cycle,
    E015 TooLarge,
    E016 WrongArguments,
    E017 WrongType,
    E018 BadOption,
    E019 MissingParam,
    E020 UnnamedCall,
    E021 TrainedTwice,
    E022 NothingToMinimize,
    E023 ReadAfterTraining,
    E024 NotLinearOverRows,
    E025 Misplaced,
    E026 NoOptimizer,
    E027 PromptNotKnownEarly,
    E028 OneChoicePerRound,
    E030 NoSuchAxis,
    E031 RaggedMismatch,
    E032 NotAScalar,
    E033 WrongModel,
    E034 RewardSignature,
    E035 TokensRemain,
    E036 WrongKindOfAxis,
    E037 AxisBracket,
    E040 Import,
    E041 BadRegex,
    E042 TaskMismatch,

    // Lints about style.
    L001 UnusedBinding,
    L002 UnusedParam,
    L003 UnusedModel,
    L004 ShadowedName,
    L005 ShadowedBuiltin,
    L006 ConstantMetric,
    L007 UnexplainedAllow,
    L008 UselessAllow,
    L011 UnchangingState,
    L012 ImpossibleCase,
    L014 PlainStaleness,
    L015 PausedEpisodes,
    L016 MisplacedArgument,
    L017 FailedExample,
    L018 GuessedSecret,
    L019 AmbiguousInput,
    L020 MetricOnlyCall,
    L021 AmbiguousReward,

    // Lints about the method.
    M101 UnanchoredPolicy,
    M102 VersionMixup,
    M103 TemperatureMismatch,
    M104 TruncatedSampling,
    M105 LiveAdvantage,
    M106 LossIgnoresModel,
    M107 FrozenTrained,
    M108 GroupOfOne,
    M109 UnguardedDivision,
    M110 IndivisibleBatch,
    M111 StaleRatio,
    M112 LengthWeightedLoss,
    M113 UnscaledSum,
    M114 KlDirection,
    M115 SelfReference,
    M116 CriticTargetLive,
    M117 NoisyEval,
    M118 TrainTestOverlap,
    M119 ContextOverflow,
    M120 TokenizerMismatch,
    M121 UnusedReward,
    M122 UnboundedReward,
    M123 RewardIntoTokenAxis,
    M124 LargeStep,
    M125 ObjectiveSign,
    M126 DeadTerm,
    M127 KlSign,
    M128 PreferenceSides,
    M129 LooseClip,
    M130 BaselineAcrossPrompts,
    M131 TemplateMismatch,
    M132 PromptInResponse,
    M133 RewardTwice,
    M134 NoneInLoss,
    M135 LiteralBraces,
    M136 MatchWithMarks,
    M137 AnswerInPrompt,
    M138 EqualResponses,
    M139 KlTwice,
    M140 MalformedKl,
    M141 StaleWithoutWeight,
    M142 StaleTrustRegion,
    M143 ConstantInRun,
    M144 PatternMismatch,
    M145 FailedTrial,
    M147 FlatEvaluation,
    M148 RatioAcrossPrompts,
    M149 DroppedContext,
    M150 SampledAfterEnd,

    // Plans.
    P201 OutOfMemory,
    P202 HeadsNotDivisible,
    P203 KvHeadsReplicated,
    P204 UnevenStages,
    P205 MeshConflict,
    P206 NoSuchGpu,
    P207 TpAcrossNodes,
    P208 IdleMesh,
    P209 ReallocHeavy,
    P210 IdleReplicas,
    P211 KvTooSmall,
    P212 StalePlan,
    P213 OffloadOnPath,
    P214 UnknownCall,
    P215 ScheduleChangesMath,
    P216 RewardBound,
    P217 LayoutMismatch,
    P218 IndivisibleExperts,
    P219 IdleSetting,
    P220 IndivisibleContext,
    P221 PartialRollouts,

    // Failures and warnings of a run.
    R401 NotFinite,
    R402 RankLost,
    R403 RewardFailed,
    R404 RatioDrift,
    R405 NothingLearnt,
    R406 EnvironmentFailed,
    R407 UnlikeGames,
    R408 EngineFailed,
    R409 KernelReplaced,
    R410 IgnoredRequestField,
    R411 ThoughtInContent,
    R412 EpisodeRepeated,
    R413 SideCall,
    R414 ResponsesTruncated,
    R415 ThoughtScored,
    R416 ConstantReward,
    R417 HiddenVariable,
    R420 UnusedCheckpointPart,
    R421 UntrainedEndToken,
    R422 OtherRoleTrained,
    R423 SkippedInBaseline,
    R424 PrefixTrained,
    R425 EpisodeWithoutPrompt,
    R426 CollectivesFailed,
    R427 CpuFallback,
    R430 AssertionFailed,
    R431 ConstantAnswer,
    R432 RewardExploited,
    R433 ChosenLessLikely,
    R434 DirectCopiesHang,
    R435 PromptedUnlikeBase,
    R436 AveragedMetric,
    R437 TrainingFileChanged,
}

impl Code {
    /// Whether the code is an error in the language, which no `allow` silences.
    pub fn is_language_error(self) -> bool {
        self.as_str().starts_with('E')
    }

    /// Whether the code is a lint, about a program's style or its method.
    pub fn is_lint(self) -> bool {
        self.as_str().starts_with(['L', 'M'])
    }
}

impl fmt::Display for Code {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.as_str())
    }
}

impl AsRef<str> for Code {
    fn as_ref(&self) -> &str {
        self.as_str()
    }
}

impl From<Code> for String {
    fn from(code: Code) -> String {
        code.as_str().into()
    }
}

/// Allows `diagnostic.code == Code::BadValue`.
impl PartialEq<Code> for String {
    fn eq(&self, code: &Code) -> bool {
        self == code.as_str()
    }
}
