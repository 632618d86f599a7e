//! The calls that make rollouts and score them: `generate`, `answer`, selections, and external rewards.
//!
//! Nothing here changes a model. [`Generator`] and [`Rewards`] own the state that outlives an iteration.
//!
//! # A `generate` call
//!
//! [`Generator::generate`] runs one sampling round on each replica of the call:
//!
//! 1. **Prepare.** The prompts are evaluated, divided among the replicas and tokenized. With `stale`, the round also takes up the
//!    responses that earlier rounds have begun.
//! 2. **Sample.** A sampler produces the tokens: the call's own ranks, or inference servers after a weight sync. An environment
//!    replies to each turn. Some rewards begin as soon as a response ends.
//! 3. **Finish.** The new tokens are appended, and rescored if the sampler's log-probabilities are not those of `.logp`. With
//!    `stale`, the responses are kept for later rounds and for saves. The oldest batch moves to its holders.
//!
//! One call of the sampler, a *pass*, covers all cases that share their temperature and filters. In a mixture, it also covers the
//! rounds of the later evaluations.
//!
//! The rollout and its members (`.text`, `.logp`…) then become values of the frame. A reward is a later call, [`Rewards::score`]:
//! its callers get their arguments and call their workers, and the first of them checks all results and broadcasts the scores.
//!
//! # Files
//!
//! | part | file | contents |
//! |---|---|---|
//! | `generate` | `generator` | the three steps |
//! | prepare | `prompts` | from the program's expressions to token ids |
//! | | `cases` | the environment, options and limit that each row chooses |
//! | | `beginnings` | `where:`, `prefix:` and `keep:` |
//! | | `sampling_round` | the batches and responses of one round, through all steps |
//! | | `open_responses` | the responses between rounds, and their stored form |
//! | sample | `sampler` | the interface of samplers, and local decoding |
//! | | `engines/` | inference servers, their weight sync, and the calls of served models |
//! | | `episode/` | environments and agents |
//! | finish | `holders` | the division among replicas, and the transfer to holders and to other sections |
//! | | `members` | a rollout's members as values |
//! | other rollouts | `answer` | responses from the data |
//! | | `derived` | selections, other prompts, steps, rollouts from a pool |
//! | | `rendered` | a rollout in a reward model's own template and tokens |
//! | | `synthetic` | responses of fake peers, for `--only-rank` |
//! | rewards | `rewards` | the reward call |
//! | | `reward_workers` | starting the workers, and the ranks that call each reward |
//! | | `reward_calls` | from values to JSON arguments, and from results to a value |
//! | | `early_rewards` | calls that overlap with sampling |
//!
//! # The types of a response
//!
//! ```text
//! OpenResponse ── prepare ──> RoundResponse ── finish ──> Response + ResponseInfo, in a Rollout
//!      ^                       │         ^
//!      └──── with `stale` ─────┘         └── sample: the new tokens, in Generated
//! ```
//!
//! | type | where | contents |
//! |---|---|---|
//! | `OpenResponse` | `open_responses` | the tokens, log-probabilities and episode so far; empty for a new response |
//! | `OpenResponses` | `open_responses` | all of those of one call, by iteration and batch; `save::StoredResponses` in a resume state |
//! | `RoundResponse` | `sampling_round` | an `OpenResponse` with its prompt, its position in the round and the end of its slice |
//! | `Response` | `frame` | the contents of a response, on the ranks that hold it; `LocalResponses` is a rank's list of them |
//! | `ResponseInfo` | `frame` | its lengths, id and slot, on every rank |
//!
//! While a sampler runs it has its own state: `ResponseState` in the scheduler, or `RemoteSequence`, which collects a server's
//! `SampledResponse`s. Both end as a part of `Generated`. The other types come from a finished rollout:
//!
//! | type | where | contents |
//! |---|---|---|
//! | `HeldResponse` | `value` | a `ResponseInfo`'s id, slot and length, with the holder: a row of a token axis |
//! | `PooledResponse` | `frame` | a `Response` with its `ResponseInfo` and chat, in a pool; `save::pools::StoredResponse` in a resume state |
//! | `MergedResponse` | `train` | a reference to a response, in a batch that merges the rollouts of several calls |
//! | `ResponseIndex` | `frame` | the indices of some responses and of their tokens in a larger batch |
//! | `ScoredResponses` | `frame` | the index of the response that each call of a reward scores |

mod answer;
mod answered_episodes;
mod beginnings;
mod cases;
mod derived;
mod early_rewards;
mod engines;
mod episode;
mod generator;
mod holders;
mod members;
mod open_responses;
mod prompts;
mod rendered;
pub mod reward_calls;
mod reward_workers;
mod rewards;
mod sampler;
mod sampling_round;
mod synthetic;

use std::path::{Path, PathBuf};

use rlhf_plan::job::Job;
use rlhf_workers::reward::{self, Python};

pub(crate) use answer::{AnswerChecks, answer, unusable_answer};
pub(crate) use derived::select;
pub(crate) use engines::{Engines, ServedModels};
pub(crate) use episode::Environments;
pub(crate) use generator::Generator;
pub(crate) use holders::{from_parcels, join_rounds, synthesize, to_parcel};
pub(crate) use prompts::RolloutCall;
pub(crate) use rendered::render_for_score;
pub(crate) use reward_workers::StartingRewards;
pub(crate) use rewards::Rewards;

/// The interpreter and the log of reward and environment workers.
fn python(job: &Job) -> Python {
    Python {
        executable: PathBuf::from(&job.python),
        log: Some(Path::new(&job.out).join("rewards.log")),
        start: reward::IMPORT_TIMEOUT,
    }
}
