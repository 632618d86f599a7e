//! The calls of models that only their servers hold.
//!
//! One section makes such a call. Each of its ranks sends the responses that it holds, as token ids, and keeps the scores.
//!
//! Before the student is loaded, the run waits for each server, checks that it lists the named checkpoint, and compares its
//! special tokens and its ASCII tokens with the student's.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::channel;

use rlhf_base::files;
use rlhf_comm::Group;
use rlhf_graph::diag::Diagnostic;
use rlhf_graph::{ForwardOutput, Node, NodeId, NodeKind, Served};
use rlhf_plan::estimate::memory::CANDIDATES_IN_FLIGHT;
use rlhf_plan::job::Event;
use rlhf_text::teacher::{PROBE, Roles};
use rlhf_text::{Conversation, Tokenizer};
use rlhf_workers::engine::{ABSENT, ComparableTokens, ScoredTokens, Server};
use tch::Tensor;

use super::{in_parallel, urls_in};
use crate::expr::likeliest_tensor;
use crate::fault::{Fault, Result, heartbeat};
use crate::frame::{Frame, Response};
use crate::setup::Setup;
use crate::{batch, events, inspect, train};

/// The servers of the served calls in which this rank takes part.
pub struct ServedModels(HashMap<NodeId, Vec<Server>>);

/// One context of a response, which is one request. Only an agent's episode can have several.
#[derive(Default)]
struct ScoredThread {
    tokens: Vec<u32>,
    /// For each turn, the positions of the model's tokens in `tokens`, and the first of them among all tokens of this rank.
    turns: Vec<(Range<usize>, usize)>,
}

impl ServedModels {
    /// Waits for the servers, and checks that they hold the named models and can score the run's tokens.
    pub fn connect(setup: &Setup) -> Result<ServedModels> {
        let mut servers = HashMap::new();
        let mut checked = HashSet::new();
        for (id, call) in
            setup.graph.served_calls().filter(|(id, _)| setup.program.callers[&id.0].contains(&setup.rank))
        {
            let engine = &call.model.engine;
            let urls = urls_in(&call.model.urls_variable(), engine)?.unwrap_or_else(|| engine.urls());
            let reached = in_parallel(&urls, |url| Server::reach(engine, url))?;

            // The evaluations of a mixture repeat one call for each task.
            let tokenizer = setup.tokenizer_of(call.rollout);
            if setup.program.callers[&id.0].start == setup.rank
                && checked.insert((&call.model.name, Arc::as_ptr(tokenizer), call.top_k))
            {
                let tokens = ComparableTokens::of(tokenizer);
                let folder = Path::new(&setup.job.base);
                in_parallel(&reached, |server| {
                    server.check_model(&call.model, folder)?;
                    server.check_vocabulary(&call.model, &tokens)?;
                    server.score(&[0, 0], 1, call.top_k)
                })?;

                if let Some(warning) = reached.first().and_then(|server| compare_templates(setup, call, server)) {
                    let key = warning.message.clone();
                    setup.warn_once_on_rank(key, Fault::from(Box::new(warning)).at(setup.graph.dag.node(id).span));
                }
            }
            servers.insert(id, reached);
        }
        Ok(ServedModels(servers))
    }

    /// The outputs of a served call at the tokens that this rank holds. Collective over its `section`.
    pub fn score(&self, setup: &Setup, id: NodeId, section: &dyn Group, frame: &mut Frame) -> Result<Vec<Tensor>> {
        let node = setup.graph.dag.node(id);
        let call = node.kind.served().ok_or_else(|| Fault::internal("expected a `Served` node"))?;
        let rollout = frame.rollout(setup.graph, call.rollout)?.clone();
        let mut is_read = train::responses_read(setup, id, &rollout, frame, section)?;
        if inspect::is_due(setup, frame.iteration) {
            is_read.iter_mut().zip(rollout.infos.iter()).for_each(|(is_read, info)| *is_read |= !info.has_images());
        }
        if is_read.contains(&false) {
            frame.partial_calls.insert(id);
        }

        let mut threads = vec![];
        let mut tokens = 0;
        for (index, response) in rollout.own() {
            if is_read[index] && rollout.infos[index].has_images() {
                return Err(rlhf_image::unsupported_by_engine().into());
            }
            threads.extend(threads_of(response, tokens).filter(|_| is_read[index]));
            tokens += response.tokens.len();
        }

        // Responses that nothing reads keep these placeholders.
        let k = call.top_k;
        let mut logp = Vec::<f32>::try_from(rollout.logp())?;
        logp.resize(tokens, 0.0);
        let mut likeliest = vec![ABSENT; tokens * k];
        let requests = Requests {
            call,
            servers: &self.0[&id],
            threads: &threads,
            rank: setup.rank,
            ranks: section.members().len(),
        };
        requests.run(node, frame.iteration, |thread, scored| {
            for (positions, first) in &thread.turns {
                let from = positions.start - thread.start();
                logp[*first..][..positions.len()].copy_from_slice(&scored.logp[from..][..positions.len()]);
                let candidates = k * positions.len();
                likeliest[k * first..][..candidates].copy_from_slice(&scored.likeliest[k * from..][..candidates]);
            }
        })?;

        // A server may have been restarted with another model.
        if section.group_rank() == 0 {
            let folder = Path::new(&setup.job.base);
            in_parallel(&self.0[&id], |server| server.check_model(&call.model, folder))?;
        }

        let output = |(output, _): &(ForwardOutput, _)| match output {
            ForwardOutput::Distribution => likeliest_tensor(likeliest.iter(), k),
            _ => Tensor::from_slice(&logp),
        };
        Ok(call.outputs.iter().map(output).collect())
    }
}

impl ScoredThread {
    /// The position of the first token that is scored.
    fn start(&self) -> usize {
        self.turns[0].0.start
    }
}

/// The threads of a response, each up to the model's last token. `first` is the number of this rank's tokens before the response.
fn threads_of(response: &Response, mut first: usize) -> impl Iterator<Item = ScoredThread> {
    let mut threads: BTreeMap<usize, ScoredThread> = BTreeMap::new();
    for (index, [read, written]) in batch::turns(&response.prompt, &response.tokens, &response.env_tokens) {
        let ScoredThread { tokens, turns } = threads.entry(index).or_default();
        tokens.extend(read.iter().chain(written));
        if !written.is_empty() {
            turns.push((tokens.len() - written.len()..tokens.len(), first));
        }
        first += written.len();
    }

    threads.into_values().filter_map(|mut thread| {
        thread.tokens.truncate(thread.turns.last()?.0.end);
        Some(thread)
    })
}

/// The requests of one rank for one call.
struct Requests<'a> {
    call: &'a Served,
    servers: &'a [Server],
    threads: &'a [ScoredThread],
    rank: usize,
    /// The ranks that share the servers.
    ranks: usize,
}

impl Requests<'_> {
    /// Sends each thread to a server, and passes on its scores as they arrive. Each worker keeps to one server, so a faster server gets
    /// more requests.
    fn run(&self, node: &Node, iteration: usize, mut receive: impl FnMut(&ScoredThread, ScoredTokens)) -> Result<()> {
        let Requests { call, servers, threads, rank, .. } = *self;
        let next = &AtomicUsize::new(0);
        let (replies, arrived) = channel();

        std::thread::scope(|scope| {
            for server in servers.iter().cycle().skip(rank % servers.len()).take(self.workers()) {
                let replies = replies.clone();
                scope.spawn(move || {
                    while let Some(thread) = threads.get(next.fetch_add(1, Ordering::SeqCst)) {
                        let scored = server.score(&thread.tokens, thread.start(), call.top_k);
                        if replies.send((thread, scored)).is_err() {
                            break;
                        }
                    }
                });
            }
            drop(replies);

            for (done, (thread, scored)) in (1..).zip(arrived) {
                receive(thread, scored?);
                heartbeat();
                events::emit(Event::Progress { iteration, call: node.name.clone(), done, total: threads.len() });
            }
            Ok(())
        })
    }

    fn workers(&self) -> usize {
        let longest = self.threads.iter().map(|thread| thread.tokens.len()).max().unwrap_or(1);
        let within_memory = CANDIDATES_IN_FLIGHT / (longest * (self.call.top_k + 1));
        let share = self.call.model.engine.workers * self.servers.len() / self.ranks;
        share.min(within_memory).max(1).min(self.threads.len())
    }
}

/// The warning for a served model that would frame a response differently. If its server does not render chats, its checkpoint is
/// read instead, where that is a local folder.
fn compare_templates(setup: &Setup, call: &Served, server: &Server) -> Option<Diagnostic> {
    let (NodeKind::Generate { model, chat, .. } | NodeKind::Answer { model, chat, .. }) =
        setup.graph.maker(call.rollout)?
    else {
        return None;
    };
    let student = setup.tokenizer(*model);
    let roles = Roles { teacher: &call.model.name, student: &setup.graph.model(*model).name };
    let probe = chat.then(|| Conversation::user(PROBE));

    if let Some(given) = probe.as_ref().and_then(|probe| student.chat(probe).ok())
        && let Some(expected) = server.chat_prompt(PROBE)
    {
        return (expected != given).then(|| roles.other_template());
    }
    let teacher = Tokenizer::load(&files::find(Path::new(&setup.job.base), &call.model.checkpoint)?).ok()?;
    roles.compare(&teacher, student, probe.as_ref())
}
