//! The start of a rank: it connects to the others, checks what can be checked early, and loads the models.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use rlhf_comm::Group;
use rlhf_graph::{DataId, ExprRef, ModelId, NodeId, NodeKind, Scope};
use rlhf_plan::job::{Event, Job};
use rlhf_plan::program::RankProgram;
use rlhf_text::TextOrChatRef;
use tch::Device;

use super::Rank;
use super::call_tokens::TokenTally;
use super::gpu_usage::GpuUsage;
use super::ledger::Ledger;
use super::reward_spreads::RewardSpreads;
use super::row_preparation::{RunReview, read_tables};
use super::schedule::Schedule;
use crate::expr::values_read;
use crate::fault::{Fault, Result};
use crate::guards::Guards;
use crate::ranks::rendezvous::{Machines, Meeting};
use crate::ranks::{Communicator, Restore, WeightCopies, agreement, broadcast_json, same_inputs, sizing};
use crate::rollout::{Engines, Environments, Generator, Rewards, RolloutCall, ServedModels, StartingRewards};
use crate::save::{ResumeState, RunLogs, Saver, Writers};
use crate::setup::Setup;
use crate::timeline::Timeline;
use crate::train::Trainer;
use crate::watchdog::Watchdog;
use crate::{device, doctor, events};

/// Rows of a dataset whose prompts are measured before the run; later ones are checked when they come.
const CHECKED_ROWS: usize = 4096;

impl<'a> Rank<'a> {
    /// Does everything before the first iteration. All ranks take part. The [`Setup`] that the parts borrow is put into `slot`.
    pub fn start<'job: 'a>(
        job: &'job Job,
        meeting: Meeting,
        watchdog: &'a Watchdog,
        slot: &'a mut Option<Setup<'job>>,
    ) -> Result<Self> {
        let world = meeting.world.clone();
        let device = meeting.device;
        let mut machines = meeting.machines.clone();

        let mut resumed = ResumeState::read(job.resume.as_deref(), &job.graph)?;
        let mut template_time = job.template_time;
        let mut outdated = job.outdated.clone();
        let all_ranks = (world.size() > 1).then(|| world.group(&Vec::from_iter(0..world.size()))).transpose()?;
        if let Some(ranks) = all_ranks.as_deref() {
            agreement::check_same_job(job, &resumed, ranks, &meeting.hosts)?;
            template_time = agreement::template_time(job, ranks)?;
            // Simulated peers send nothing.
            if job.resume.is_some() && job.only_rank.is_none() {
                outdated = broadcast_json(ranks, vec![outdated])?.remove(0);
            }
        }
        resumed.discard(&outdated);
        doctor::choose_kernels(job, &meeting)?;
        let writers = Arc::new(Writers::connect(job, &*world)?);

        // Derive this rank's instructions.
        let mut placement = job.placement.clone();
        match machines.block() {
            // All ranks are on one machine. Pretend that they are on the machines of the plan, so that its routes can
            // be tried here.
            Some(size) if size == world.size() => machines = Machines::blocks(size, placement.machine),
            // Results of calls prefer a sender on the same machine only if machines are equal blocks of consecutive
            // ranks. Weight transfers prefer one in any case.
            block => placement.machine = block.unwrap_or(world.size()),
        }
        let mut program = RankProgram::new(&job.graph, &placement, world.rank());
        program.overlaps &= agreement::allows_overlap()?;
        device::set_threads(job.threads)?;

        if let Device::Cuda(ordinal) = device {
            rlhf_workers::process::gpu::share_with_children(ordinal, tch::Cuda::device_count() as usize);
        }
        rlhf_workers::reward::LAUNCH_ID.get_or_init(|| writers.token);
        let mut rewards = StartingRewards::new(job, world.rank());

        let tasks = if world.rank() == 0 { job.graph.by_task() } else { vec![] };
        let mut review = (world.rank() == 0).then(|| RunReview::new(&job.graph, &tasks));
        let (tables, former_identities) = read_tables(job, &resumed, &mut review)?;
        let mut setup = Setup::load(job, program, world.size(), device, template_time, tables)?;
        setup.branched_after = resumed.inheritance.as_ref().map(|_| resumed.iteration);
        setup.anew.clone_from(&resumed.anew);
        // Fake peers would do none of the work.
        let real_ranks = all_ranks.filter(|_| job.only_rank.is_none());
        setup.prepare_rows(&resumed, former_identities, real_ranks.as_deref())?;
        let mut leaked = review.map_or(Ok(vec![]), |review| setup.review_rows(&review))?;
        if let Some(ranks) = real_ranks.as_deref().filter(|_| !job.graph.evals.is_empty()) {
            leaked = broadcast_json(ranks, leaked)?;
        }
        setup.choose_evaluated_rows(leaked, real_ranks.as_deref())?;
        setup.rounding_seed = agree_on_rounding_seed(&setup, &resumed, real_ranks.as_deref())?;
        let setup = &*slot.insert(setup);
        let environments = Environments::start(job, setup.rank)?;

        let is_reporter = setup.rank == job.only_rank.unwrap_or(0);
        let logs = is_reporter.then(|| RunLogs::open(Path::new(&job.out)));
        let logs = logs.transpose()?;
        let gpu_usage = match device {
            Device::Cuda(ordinal) if is_reporter => Some(GpuUsage::new(ordinal)),
            _ => None,
        };

        let mut copies = WeightCopies::connect(setup, &*world, machines)?;
        let mut comm = Communicator::connect(world, &setup.program, device)?;
        let timeline = Timeline::connect(setup, resumed.iteration, comm.messages())?;
        let mut schedule = Schedule::new(setup, comm.group(setup.program.section(setup.rank)).clone())?;
        schedule.announce_length(resumed.iteration);
        let engines = Engines::connect(setup, writers.clone())?;
        let served = ServedModels::connect(setup)?;

        // Check the inputs before any weight is read.
        let plain_calls = check_lengths(setup, &schedule, &engines)?;
        setup.check_vocabularies()?;
        setup.warn_of_assumed_positions();
        setup.review_checkpoints();
        agree_on_added_tokens(setup, &resumed, &plain_calls, &comm)?;
        warn_of_soft_caps(setup);
        copies.warm_up(comm.messages())?;

        // On a CPU no size depends on the rewards, so they continue importing while the models load.
        if device.is_cuda() {
            rewards.load_onto_gpus(job, comm.all())?;
        }
        let sizes = sizing::agree(job, device, comm.all())?;

        setup.agreed_sizes.get_or_init(|| sizes.clone());
        let skipped = resumed.of_ranks.skipped.clone();
        let trainer = Trainer::new(setup, watchdog.stop(), skipped);
        let mut saver = Saver::new(setup, writers.clone(), logs, resumed)?;
        let mut generator = Generator::new(setup, environments, engines, sizes.kv_caches);

        match saver.load_resume_state(&copies)? {
            None => copies.load_models(None, comm.messages())?,
            Some(state) => {
                let restore = Restore {
                    fill: &|id, part, local| saver.restore(&state.tensors, id, part, local),
                    exported_models: &saver.resumed().exported_models,
                };
                copies.load_models(Some(restore), comm.messages())?;
                schedule.resume(state.position, &state.changed_data)?;
                schedule.end_if_exhausted(saver.resumed().iteration, schedule.position());
                generator.record_missing_lag(saver.resumed().iteration + 1, |model| saver.has_late_weights(model));
                generator.resume(saver.resumed().iteration, state.responses, &state.changed_data)?;
            }
        }
        saver.plan_exports(&copies)?;

        let rewards = rewards.join(job, comm.all())?;
        same_inputs::check_imports(job, comm.all(), &meeting.hosts)?;
        // Only now is it certain that changed code will run.
        let has_other_rows = saver.has_other_held_out_rows();
        if has_other_rows || job.keep.restarts_best {
            writers.restart_best()?;
        }
        if has_other_rows && setup.rank == 0 {
            events::emit(Event::OtherHeldOutRows);
        }
        Ok(Rank {
            tokens: TokenTally::new(setup.graph),
            rewards: Rewards::new(setup, rewards),
            setup,
            watchdog,
            schedule,
            saver,
            comm,
            copies,
            generator,
            early_frames: Default::default(),
            served,
            trainer,
            gpu_usage,
            ledger: Ledger::after_loading(setup.rank),
            timeline,
            guards: Guards::new(setup),
            reward_spreads: RewardSpreads::new(setup),
        })
    }
}

/// Settles the seed of stochastic rounding. A resumed run or a branch keeps that of its state, whose master weights have the offsets
/// in them. For a new run, only the first of the `ranks` reads the checkpoints.
fn agree_on_rounding_seed(setup: &Setup, resumed: &ResumeState, ranks: Option<&dyn Group>) -> Result<u64> {
    if setup.job.resume.is_some() {
        return Ok(resumed.rounding_seed.unwrap_or(setup.job.seed));
    }

    let choose = || setup.choose_rounding_seed();
    match ranks {
        Some(ranks) => Ok(broadcast_json(ranks, Vec::from_iter((setup.rank == 0).then(choose)))?.remove(0)),
        None => Ok(choose()),
    }
}

/// Settles the token rows that LoRA trains unasked. Rank 0 chooses them, so that all ranks lay out the same parameters.
fn agree_on_added_tokens(setup: &Setup, resumed: &ResumeState, plain: &[NodeId], comm: &Communicator) -> Result<()> {
    if setup.graph.models.iter().all(|model| model.lora.is_none()) {
        return Ok(());
    }

    let choose = || setup.choose_added_tokens(&resumed.added_tokens, plain);
    // Simulated peers send nothing.
    let added = match setup.job.only_rank {
        Some(_) => choose(),
        None => broadcast_json(comm.all(), Vec::from_iter((setup.rank == 0).then(choose)))?.remove(0),
    };
    setup.added_tokens.get_or_init(|| added);
    Ok(())
}

/// Warns once if a model on GPUs cannot use FlashAttention because of its soft cap, which libtorch's op does not take.
fn warn_of_soft_caps(setup: &Setup) {
    let mut models = (0..).map(ModelId).zip(&setup.graph.models);
    let capped = models.find(|(id, _)| setup.config(*id).attention_cap.is_some());
    if let Some((_, model)) = capped
        && setup.device.is_cuda()
    {
        let message = format!(
            "`{}` soft-caps its attention scores, so training, scoring and prefill run without FlashAttention",
            model.name
        );
        let help = "long sequences are much slower that way; Gemma 3 has no such cap";
        setup.warn(Fault::new(message).help(help).at(model.span));
    }
}

/// Tokenizes the prompts that depend on data alone, and refuses those that leave too few positions for the response, before any
/// weight is read. Returns the calls in which all of those prompts are plain text.
fn check_lengths(setup: &Setup, schedule: &Schedule, engines: &Engines) -> Result<Vec<NodeId>> {
    let graph = setup.graph;
    let mut plain_calls = vec![];
    for id in graph.dag.order() {
        let node = graph.dag.node(id);
        let Ok(call) = RolloutCall::of(setup, node) else {
            continue;
        };
        let declared = graph.rollout(call.rollout);
        let rows = graph.origin(declared.rows);
        // Skip a dataset with `where`: its condition may leave out exactly the rows that are too long.
        let takes_all = graph
            .loads(node.scope)
            .any(|(data, axis, filter)| axis == rows && filter.is_none() && graph.pool(data).is_none());
        if !takes_all {
            continue;
        }
        let Some(table) = table_of(setup, call.prompt) else {
            continue;
        };

        let mut kept = if let Scope::Eval(eval) = node.scope {
            setup.eval_rows(eval as usize).remove(&rows).unwrap_or_default()
        } else {
            let epochs = setup.epochs.get(&DataId(table as u32));
            let count = setup.tables[table].rows().min(CHECKED_ROWS);
            Vec::from_iter((0..count).filter(|row| epochs.is_none_or(|epochs| epochs.filter.keeps(*row))))
        };
        kept.sort_unstable();
        kept.dedup();
        kept.truncate(CHECKED_ROWS);
        let mut frame = schedule.frame_over(0, rows, kept)?;
        frame.env.settle(graph)?;

        // The arguments of an environment may give a prompt axes whose lengths only a run knows.
        if !declared.over.is_empty() || !graph.expr(call.prompt).ty.axes.contains(&declared.rows) {
            continue;
        }
        let prompts = call.prompts(&frame).map_err(|fault| fault.at(node.span))?;
        // A row that is too long for `answer` is left out instead.
        if matches!(node.kind, NodeKind::Generate { .. }) {
            call.within(engines.context(id))
                .tokenize(&prompts, 0..prompts.len(), &frame)
                .map_err(|fault| fault.at(node.span))?;
        }
        if prompts.iter().all(|prompt| matches!(prompt.as_input(), TextOrChatRef::Text(_))) {
            plain_calls.push(id);
        }
    }
    Ok(plain_calls)
}

/// The index of a dataset, if the expression reads columns of that dataset and nothing else.
fn table_of(setup: &Setup, root: ExprRef) -> Option<usize> {
    let graph = setup.graph;
    let mut loaded = HashMap::new();
    for id in graph.dag.order() {
        if let NodeKind::Load { data, columns, .. } = &graph.dag.node(id).kind {
            loaded.extend(columns.iter().map(|(_, value)| (*value, data.0 as usize)));
        }
    }

    let mut tables = values_read(graph, root).map(|value| loaded.get(&value).copied());
    let first = tables.next()?;
    if tables.all(|table| table == first) { first } else { None }
}
