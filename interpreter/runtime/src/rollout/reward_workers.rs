//! The workers of external rewards, and the ranks that call each.
//!
//! A Python function that scores one response at a time is called by all ranks of the reward's mesh, each for the responses that it
//! sampled. Everything else sees whole batches, or shares a cache and a rate limit, and is called by the first rank.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

use rlhf_comm::{Combine, Group};
use rlhf_graph::{NodeKind, RewardId};
use rlhf_plan::equal_rewards::first_equals;
use rlhf_plan::job::Job;
use rlhf_plan::partition::Slot;
use rlhf_workers::reward::{ContextField, RewardWorkers};
use tch::Tensor;

use crate::fault::{Fault, Result, unwound};
use crate::model::vote;

/// Reward workers that are importing their Python files, in the graph's order.
pub struct StartingRewards {
    threads: Vec<Option<JoinHandle<rlhf_base::Result<RewardWorkers>>>>,
    started: Vec<StartedReward>,
    /// For each reward, the one whose workers it shares. Only those have threads.
    first_equals: Vec<RewardId>,
}

/// A reward as every rank knows it.
pub struct StartedReward {
    /// Present on the ranks that call it.
    workers: Option<Arc<RewardWorkers>>,
    max_callers: usize,
    /// Whether its function takes the tokens of responses, their prompts, and their texts by name.
    pub asks_tokens: bool,
    pub asks_prompts: bool,
    pub asks_texts: bool,
}

/// The ranks that call a reward, evenly spaced over its mesh.
#[derive(Clone, Debug)]
pub struct Callers {
    mesh: Range<usize>,
    count: usize,
}

impl StartingRewards {
    /// Starts the workers of every reward whose mesh begins with this rank. Under `--only-rank` any rank of the mesh
    /// starts them, since no peer can tell it the function's signature.
    pub fn new(job: &Job, rank: usize) -> StartingRewards {
        let first_equals = first_equals(&job.graph);
        let start = |reward| {
            meshes(job, |called| first_equals[called.0 as usize] == reward)
                .any(|mesh| mesh.start == rank || (job.only_rank.is_some() && mesh.contains(&rank)))
                .then(|| start(job, reward, rank))
        };
        let threads = (0..job.graph.rewards.len() as u32).map(RewardId).map(start).collect();
        StartingRewards { threads, started: vec![], first_equals }
    }

    /// The rewards, once they have started. Collective.
    pub fn join(mut self, job: &Job, world: &dyn Group) -> Result<Vec<StartedReward>> {
        self.wait(job, world)?;
        Ok(self.started)
    }

    /// Waits until the workers of all ranks have allocated the GPU memory of their imports. A reward's model may span
    /// several GPUs.
    pub fn load_onto_gpus(&mut self, job: &Job, world: &dyn Group) -> Result<()> {
        self.wait(job, world)?;
        let local_workers = self.started.iter().filter_map(|reward| reward.workers.as_ref());
        local_workers.filter(|workers| workers.uses_gpu()).try_for_each(|workers| workers.start_all())?;
        vote::barrier(world)
    }

    /// Waits for the workers, tells all ranks how their functions are called, and starts the workers of the other
    /// callers.
    fn wait(&mut self, job: &Job, world: &dyn Group) -> Result<()> {
        let rank = world.group_rank();
        for (id, thread) in (0..).map(RewardId).zip(self.threads.drain(..)) {
            let first = self.first_equals[id.0 as usize];
            if first != id {
                self.started.push(self.started[first.0 as usize].for_equal(job, id, rank)?);
                continue;
            }
            let mut workers = thread.map(join_thread).transpose()?;

            // Ranks without workers contribute zeros, so the maximum tells them the signature.
            let asks = |workers: &RewardWorkers, field| i64::from(workers.asks(field));
            let signature = workers.as_ref().map_or([0; 4], |workers| {
                let callers = workers.max_callers().min(world.members().len()) as i64;
                [
                    callers,
                    asks(workers, ContextField::CompletionIds),
                    asks(workers, ContextField::Prompts),
                    asks(workers, ContextField::Texts),
                ]
            });
            let signature = Tensor::from_slice(&signature);
            world.all_reduce(&signature, Combine::Max)?;
            let [callers, asks_tokens, asks_prompts, asks_texts] = [0, 1, 2, 3].map(|at| signature.int64_value(&[at]));

            let max_callers = callers.max(1) as usize;
            let caller_sets = meshes(job, |called| self.first_equals[called.0 as usize] == id)
                .map(|mesh| Callers::new(mesh, max_callers));
            if let Some(count) = caller_sets.filter(|callers| callers.has(rank)).map(|callers| callers.count).max() {
                let started = match workers.take() {
                    Some(started) => started,
                    None => join_thread(start(job, id, rank))?,
                };
                workers = Some(started.shared_by(count));
            }

            self.started.push(StartedReward {
                workers: workers.map(Arc::new),
                max_callers,
                asks_tokens: asks_tokens > 0,
                asks_prompts: asks_prompts > 0,
                asks_texts: asks_texts > 0,
            });
        }
        Ok(())
    }
}

impl StartedReward {
    /// This rank's workers.
    pub fn workers(&self) -> Result<&Arc<RewardWorkers>> {
        let workers = self.workers.as_ref();
        workers.ok_or_else(|| Fault::internal("this rank has no workers for the reward"))
    }

    /// An equal reward of another task, with the workers and the limit of this one.
    fn for_equal(&self, job: &Job, id: RewardId, rank: usize) -> Result<StartedReward> {
        let is_called = meshes(job, |called| called == id).any(|mesh| mesh.contains(&rank));
        let share = |first: &Arc<RewardWorkers>| {
            let shared =
                first.for_equal(&job.graph.rewards[id.0 as usize], Path::new(&job.base), &super::python(job))?;
            shared.with_cache(&answers_folder(job), rank).map(Arc::new)
        };
        Ok(StartedReward { workers: self.workers.as_ref().filter(|_| is_called).map(share).transpose()?, ..*self })
    }

    /// The ranks that call it on a mesh.
    pub fn callers(&self, mesh: Range<usize>) -> Callers {
        Callers::new(mesh, self.max_callers)
    }
}

impl Callers {
    fn new(mesh: Range<usize>, max_callers: usize) -> Callers {
        Callers { count: max_callers.min(mesh.len()), mesh }
    }

    /// The rank that checks the results of all calls.
    pub fn first(&self) -> usize {
        self.mesh.start
    }

    /// The rank that makes the call for a response.
    pub fn of(&self, slot: Slot) -> usize {
        self.rank(slot.holder(self.count))
    }

    pub fn has(&self, rank: usize) -> bool {
        (0..self.count).any(|index| self.rank(index) == rank)
    }

    fn rank(&self, index: usize) -> usize {
        self.mesh.start + index * self.mesh.len() / self.count
    }
}

/// The ranks of each call of some rewards.
fn meshes(job: &Job, is_wanted: impl Fn(RewardId) -> bool) -> impl Iterator<Item = Range<usize>> {
    let calls =
        job.graph.dag.order().filter(
            move |id| matches!(job.graph.dag.node(*id).kind, NodeKind::Reward { reward, .. } if is_wanted(reward)),
        );
    calls.filter_map(|id| Some(job.placement.mesh(id)?.ranks()))
}

fn start(job: &Job, reward: RewardId, rank: usize) -> JoinHandle<rlhf_base::Result<RewardWorkers>> {
    let reward = job.graph.rewards[reward.0 as usize].clone();
    let python = super::python(job);
    let base = PathBuf::from(&job.base);
    let answers = answers_folder(job);
    std::thread::spawn(move || RewardWorkers::start(&reward, &base, &python)?.with_cache(&answers, rank))
}

/// The folder with the cached replies of services.
fn answers_folder(job: &Job) -> PathBuf {
    Path::new(&job.out).join("answers")
}

fn join_thread(thread: JoinHandle<rlhf_base::Result<RewardWorkers>>) -> Result<RewardWorkers> {
    Ok(thread.join().map_err(|panic| unwound(&*panic))??)
}
