//! What lives as long as the run: data, tokenizers, models, optimizers, reward workers.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use rlhf_checkpoint::files;
use rlhf_comm::{Group, World};
use rlhf_data::Table;
use rlhf_kernels::parallel;
use rlhf_lang::graph::{
    AxisId, ExprRef, ModelId, ModelKind, NodeKind, Op, Reward, RewardId, StateId,
};
use rlhf_plan::job::Job;
use rlhf_plan::program::{Instruction, RankProgram};
use rlhf_text::Tokens;
use rlhf_workers::episodes::Environment;
use rlhf_workers::reward::{self, Pool, Python};
use tch::Device;

use super::carried_state::first_states;
use super::copies::Copies;
use super::engines::{self, Served};
use super::gpu_usage::GpuUsage;
use super::loading::{configs, dtypes};
use super::messages::{Messages, Parcel};
use super::model_changes::ModelChanges;
use super::pass::Pass;
use super::ranks_agree::{self, MemorySizes};
use super::resume_state::Beginning;
use super::run_files::Record;
use super::saving::Saving;
use super::schedule::{Cursors, iterations, step_load};
use super::{Emit, environments};
use crate::device;
use crate::fault::{Fault, Result};
use crate::model::{Config, HeadKind};
use crate::rendezvous::{Machines, Meeting};
use crate::value::Value;
use crate::watchdog::Watchdog;

/// The state of a run.
pub struct Context<'a> {
    /// What was asked for.
    pub job: &'a Job,
    /// Where events go.
    pub emit: Emit<'a>,
    /// Where the run begins.
    pub beginning: Beginning,
    /// The iteration whose evaluations were the last to run to their end.
    pub evaluated: Option<usize>,
    /// Files of the run directory, which rank 0 writes.
    pub record: Option<Record>,
    /// The state of saving.
    pub saving: Saving,
    /// Data sets, as in the graph.
    pub tables: Vec<Table>,
    /// Tokenizers, one a model; models of one checkpoint share theirs.
    pub tokens: Vec<Arc<Tokens>>,
    /// Their shapes, read before their weights.
    pub configs: Vec<Config>,
    /// Checksums of the Python files as the run found them.
    pub scripts: BTreeMap<String, u32>,
    /// Fingerprints of the checkpoints as rank 0 found them, by model.
    pub weights: BTreeMap<String, u32>,
    /// The rollouts of the first iteration that the resume state has, by node.
    pub stored_rollouts: HashMap<u32, Parcel>,
    /// The iteration of each update that was skipped because it was not finite, by model.
    pub skipped: BTreeMap<String, Vec<usize>>,
    /// Of models that have generated, the rows of the head that no token has.
    pub padding_ids: HashMap<ModelId, Arc<[u32]>>,
    /// The instructions of this rank.
    pub program: RankProgram,
    /// The other ranks.
    pub world: Rc<dyn World>,
    /// Where this rank computes.
    pub device: Device,
    /// What rank 0 says of its GPU.
    pub gpu_usage: Option<GpuUsage>,
    /// All of them, this one included.
    pub ranks: Arc<dyn Group>,
    /// Parcels between ranks.
    pub messages: Messages,
    /// The copies of models that this rank has a part of.
    pub copies: Copies,
    /// What the next iteration begins with.
    pub states: HashMap<StateId, Value>,
    /// Where it goes on in the data.
    pub cursors: Cursors,
    /// Reward workers, as in the graph, of the rewards that this rank calls.
    pub rewards: Vec<Option<Pool>>,
    /// The environments that this rank plays with.
    pub environments: HashMap<RewardId, Environment>,
    /// The servers that sample for this rank, by their addresses.
    pub engines: HashMap<String, Served>,
    /// Iterations by the program's schedule, which `iterations` and learning rates refer to.
    pub scheduled: usize,
    /// Sizes of passes and KV caches, on which all ranks agree.
    pub sizes: MemorySizes,
    /// The last iteration of this run.
    pub last: usize,
    /// Warnings that were said: their codes, or their words.
    pub said: Vec<String>,
    /// Iterations in a row that had no gradient.
    pub still: usize,
    /// The changes of models in this start.
    pub changes: ModelChanges,
    /// Ends the run when it is stopped or silent.
    pub watchdog: Rc<Watchdog>,
}

impl<'a> Context<'a> {
    /// Loads everything, and finds what can be found before the first iteration.
    pub fn prepare(
        job: &'a Job,
        meeting: Meeting,
        emit: Emit<'a>,
        watchdog: Rc<Watchdog>,
    ) -> Result<Self> {
        let graph = &job.graph;
        let Meeting {
            world,
            device,
            mut machines,
        } = meeting;
        let beginning = Beginning::read(job.resume.as_deref(), graph)?;
        if world.size() > 1 {
            ranks_agree::agree(job, &beginning, &*world)?;
        }
        let saving = Saving::new(job, &*world, &beginning)?;
        engines::check_leaders(job)?;
        let mut placement = job.placement.clone();
        match machines.block() {
            // One machine can rehearse the routes of a plan for several.
            Some(size) if size == world.size() => {
                machines = Machines::blocks(size, placement.machine)
            }
            // Small results prefer a sender nearby only where machines are blocks; weights always do.
            block => placement.machine = block.unwrap_or(world.size()),
        }
        let program = RankProgram::new(graph, &placement, world.rank());
        tch::set_num_threads(job.threads.max(1) as i32);
        parallel::set_threads(job.threads.max(1)).map_err(Fault::new)?;
        let base = Path::new(&job.base);
        let tables = graph
            .data
            .iter()
            .map(|d| rlhf_data::load(d, base, Path::new(&job.out)))
            .collect::<rlhf_base::Result<Vec<_>>>()?;
        let log = Some(Path::new(&job.out).join("rewards.log"));
        let python = Python {
            executable: PathBuf::from(&job.python),
            log,
            start: reward::START,
        };
        // Workers stand by where the reward is called.
        let called = |index: usize| {
            let lists = std::iter::once(&program.step).chain(&program.evals);
            lists.flatten().any(|instruction| match instruction {
                Instruction::Call(id) => match &graph.dag.node(*id).kind {
                    NodeKind::Reward { reward, .. } => reward.0 as usize == index,
                    _ => false,
                },
                _ => false,
            })
        };
        // They import their files while models load.
        let start = |(index, reward): (usize, &Reward)| {
            let (reward, base, python) = (reward.clone(), base.to_path_buf(), python.clone());
            let (answers, rank) = (Path::new(&job.out).join("answers"), world.rank());
            let start = move || Pool::start(&reward, &base, &python)?.keeping(&answers, rank);
            called(index).then(|| std::thread::spawn(start))
        };
        let rewards: Vec<_> = graph.rewards.iter().enumerate().map(start).collect();
        let environments = environments::start(job, world.rank(), &python)?;
        let scheduled = step_load(graph).map_or(0, |(table, batch)| {
            iterations(graph.schedule, tables[table].rows(), batch)
        });
        let record = match world.rank() {
            0 => Some(Record::open(Path::new(&job.out))?),
            _ => None,
        };
        let gpu_usage = match device {
            Device::Cuda(ordinal) if world.rank() == 0 => Some(GpuUsage::new(ordinal)),
            _ => None,
        };
        let configs = configs(job)?;
        let tokens = tokenizers(job, &configs)?;
        let dtypes = dtypes(job, &program);
        let copies = Copies::connect(graph, &program, &*world, dtypes, machines, device)?;
        let all: Vec<usize> = (0..world.size()).collect();
        let messages = Messages::new(world.dedicated_group("messages", &all)?, device);
        let ranks = world.group(&all)?;
        let mut context = Context {
            sizes: MemorySizes::agree(job, &*ranks)?,
            states: first_states(graph, &tables),
            cursors: beginning.cursors.clone(),
            job,
            emit,
            evaluated: beginning.evaluated.then_some(beginning.iteration),
            skipped: beginning.updates.skipped.clone(),
            beginning,
            record,
            saving,
            tables,
            tokens,
            configs,
            scripts: rlhf_workers::process::Code::checksums(&job.graph.rewards, job.base.as_ref()),
            weights: BTreeMap::new(),
            stored_rollouts: HashMap::new(),
            padding_ids: HashMap::new(),
            program,
            world,
            device,
            gpu_usage,
            ranks,
            messages,
            copies,

            rewards: vec![],
            environments,
            engines: HashMap::new(),
            scheduled,
            last: scheduled.min(job.iterations.unwrap_or(usize::MAX)),
            said: vec![],
            still: 0,
            changes: ModelChanges::default(),
            watchdog,
        };
        context.check_batches()?;
        context.check_lengths()?;
        let graph = &job.graph;
        let shapes: Vec<Config> = (0..graph.models.len())
            .map(|model| context.shape(ModelId(model as u32)))
            .collect();
        let shape = |model: ModelId| shapes[model.0 as usize].clone();
        context.copies.warm_up(shape, &mut context.messages)?;
        if context.world.rank() == 0 {
            context.weights = context.fingerprints()?;
        }
        let stored = context.open_state()?;
        context.load_models(stored.as_ref())?;
        context.plan_exports()?;
        for starting in rewards {
            let panicked = |_| Fault::new("a thread that starts a reward panicked");
            let started = starting.map(|thread| thread.join().map_err(panicked));
            context.rewards.push(started.transpose()?.transpose()?);
        }
        Ok(context)
    }

    /// Waits for the device and for what other ranks have a part in: a call's time is its own, and nothing is kept of one
    /// that failed.
    pub fn settle(&self) -> Result<()> {
        device::settle(self.device)?;
        Ok(self.ranks.synchronize()?)
    }

    /// The shape of a model with the head that the program gives it.
    pub fn shape(&self, model: ModelId) -> Config {
        let mut config = self.configs[model.0 as usize].clone();
        config.head = match self.job.graph.head(model) {
            ModelKind::Scalar { .. } => HeadKind::Scalar,
            _ => HeadKind::Language,
        };
        config
    }

    /// Shows a warning once a run: one with the same code, or without a code the same words.
    pub fn warn_once(&mut self, fault: Fault) {
        let said = match fault.diagnostic.code.as_str() {
            "" => &fault.diagnostic.message,
            code => code,
        }
        .to_string();
        if !self.said.contains(&said) {
            self.said.push(said);
            self.warn(fault);
        }
    }

    /// A line that could not be written, on a full disk say, must not end training that may still be
    /// saved.
    pub fn unless_written(&mut self, written: Result<()>) {
        if let Err(fault) = written {
            self.warn_once(fault);
        }
    }

    /// Shows a warning that every rank finds, once.
    pub fn warn(&mut self, fault: Fault) {
        if self.world.rank() == 0 {
            self.tell(fault);
        }
    }

    /// Shows a warning that this rank alone finds, unless it has shown one under this key.
    pub fn warn_once_on_rank(&mut self, key: String, fault: Fault) {
        if !self.said.contains(&key) {
            self.said.push(key);
            self.tell(fault);
        }
    }

    /// Shows a warning that this rank alone finds.
    pub fn tell(&mut self, fault: Fault) {
        (self.emit)(fault.warning());
    }

    /// Tokenises the prompts that depend on data alone, and refuses those that leave no room for the
    /// response, before any weight is read.
    fn check_lengths(&mut self) -> Result<()> {
        let graph = &self.job.graph;
        for id in graph.dag.order() {
            let node = graph.dag.node(id);
            let (NodeKind::Generate {
                model,
                prompt,
                chat,
                rollout,
                ..
            }
            | NodeKind::Answer {
                model,
                prompt,
                chat,
                rollout,
                ..
            }) = &node.kind
            else {
                continue;
            };
            let rows = graph.origin(graph.rollout(*rollout).rows);
            // A condition on rows may be there to leave out the long ones.
            let takes_all = graph
                .loads(node.scope)
                .any(|(_, axis, filter)| axis == rows && filter.is_none());
            let Some(table) = self.table_of(*prompt).filter(|_| takes_all) else {
                continue;
            };
            let count = self.tables[table].rows().min(CHECKED_ROWS);
            let mut pass = self.begin_over(0, rows, (0..count).collect())?;
            pass.env.settle(graph)?;
            // The arguments of an environment may give a prompt axes whose lengths only a run knows.
            let declared = graph.rollout(*rollout);
            if declared.over.is_some() || !graph.expr(*prompt).ty.axes.contains(&declared.rows) {
                continue;
            }
            let (_, prompts) = self
                .encode_prompts(*model, *prompt, *chat, *rollout, &pass)
                .map_err(|f| f.at(node.span))?;
            self.check_room(node, &prompts, &pass)?;
        }
        Ok(())
    }

    /// The data set whose columns are all that an expression reads, if that is so.
    fn table_of(&self, root: ExprRef) -> Option<usize> {
        let graph = &self.job.graph;
        let mut loaded = HashMap::new();
        for id in graph.dag.order() {
            if let NodeKind::Load { data, columns, .. } = &graph.dag.node(id).kind {
                loaded.extend(columns.iter().map(|(_, value)| (*value, data.0 as usize)));
            }
        }
        let mut found = None;
        let mut open = vec![root];
        while let Some(e) = open.pop() {
            let expr = graph.expr(e);
            if let Op::Value(value) = &expr.op {
                let table = *loaded.get(value)?;
                if *found.get_or_insert(table) != table {
                    return None;
                }
            }
            open.extend(&expr.args);
        }
        found
    }

    /// A pass over rows of one data set, its columns loaded.
    pub fn begin_over(&self, iteration: usize, of: AxisId, rows: Vec<usize>) -> Result<Pass> {
        let graph = &self.job.graph;
        let mut pass = self.begin(iteration, [(of, rows)].into())?;
        for id in graph.dag.order() {
            if let NodeKind::Load {
                data,
                axis,
                columns,
                ..
            } = &graph.dag.node(id).kind
                && *axis == of
            {
                pass.load(&self.tables[data.0 as usize], of, columns)?;
            }
        }
        Ok(pass)
    }
}

/// Rows of a data set whose prompts are measured before the run; later ones are checked when they come.
const CHECKED_ROWS: usize = 4096;

fn tokenizers(job: &Job, configs: &[Config]) -> Result<Vec<Arc<Tokens>>> {
    let mut loaded: HashMap<PathBuf, Arc<Tokens>> = HashMap::new();
    let mut all = vec![];
    for (index, model) in job.graph.models.iter().enumerate() {
        let dir = text_folder(job, ModelId(index as u32)).to_path_buf();
        if !loaded.contains_key(&dir) {
            let tokens = Tokens::load(&dir).map_err(|d| Fault::from(d).at(model.span))?;
            // Models may share a tokenizer.
            let positions = configs.iter().map(|config| config.positions).max();
            loaded.insert(dir.clone(), Arc::new(tokens.within(positions.unwrap_or(0))));
        }
        all.push(loaded[&dir].clone());
    }
    Ok(all)
}

/// The folder of a model's tokenizer and chat template: that of its adapter, if that has its own.
pub fn text_folder(job: &Job, model: ModelId) -> &Path {
    let index = model.0 as usize;
    // A frozen model speaks as its origin does.
    let origin = match job.graph.model(model).kind {
        ModelKind::Frozen(origin) => origin.0 as usize,
        _ => index,
    };
    let adapter = job.adapters.get(origin).and_then(Option::as_ref);
    files::text_folder(Path::new(&job.checkpoints[index]), adapter.map(Path::new))
}
