//! Calls of external rewards: which responses they score, what the run gives to them, and what they tell beside scores.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use rlhf_lang::graph::{
    AxisId, Elem, ExprRef, Graph, Member, Node, NodeId, NodeKind, Op, RewardId, RolloutId, Scope,
};
use rlhf_plan::job::FAILED;
use rlhf_workers::reward::{Part, Pool, Progress, Scored, Setting, Told};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

use super::context::Context;
use super::pass::{Drawn, Pass};
use super::run_files::SAMPLES;
use super::schedule::step_load;
use crate::expr;
use crate::fault::{Fault, Result};
use crate::reward::{self, Calls};
use crate::value::Shapes;

/// What a reward has told of its calls.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Remarks {
    /// Stands before the names of its metrics: `exact/format`. No metric of a program has such a name.
    name: String,
    /// The responses that it scored.
    rollout: Option<RolloutId>,
    /// What it said of those that `samples.jsonl` keeps, by response.
    responses: BTreeMap<usize, Map<String, Json>>,
    metrics: BTreeMap<String, f64>,
}

/// The responses that the calls of a reward score, one a call.
#[derive(Debug)]
pub struct About {
    rollout: RolloutId,
    responses: Vec<usize>,
}

/// Results of calls that were made along with others, by node.
pub type Ahead = HashMap<NodeId, (rlhf_base::Result<Scored>, Option<About>)>;

/// A reward whose arguments are there.
struct Ready<'p> {
    node: NodeId,
    pool: &'p Pool,
    calls: Calls,
    setting: Setting,
    about: Option<About>,
}

impl Context<'_> {
    /// Calls a reward, and with it those that follow without anything between: they wait at the same time. Gives R403
    /// where calls failed and something else took their place.
    pub fn score(&self, id: NodeId, pass: &mut Pass) -> Result<Option<Fault>> {
        if !pass.scored.contains_key(&id) {
            let ready = self.ready(id, pass)?;
            let made = std::thread::scope(|scope| {
                let make = |r: &Ready| r.calls.make(r.pool, &r.setting);
                let threads: Vec<_> = ready.iter().map(|r| scope.spawn(move || make(r))).collect();
                let made = threads.into_iter().map(|thread| thread.join());
                made.collect::<Vec<_>>()
            });
            for (ready, made) in ready.into_iter().zip(made) {
                let panicked = |_| Fault::new("a thread that calls a reward panicked");
                let made = made.map_err(panicked)?;
                pass.scored.insert(ready.node, (made, ready.about));
            }
        }
        let node = self.job.graph.dag.node(id);
        let (Some((made, about)), NodeKind::Reward { reward, value, .. }) =
            (pass.scored.remove(&id), &node.kind)
        else {
            return Err(Fault::new("a reward that was not called"));
        };
        let mut scored: Scored = made?;
        let reward = &self.job.graph.rewards[reward.0 as usize];
        let axes = &self.job.graph.value(*value).ty.axes;
        let scores = reward::result(reward, &scored, axes, &pass.env.shapes)?;
        pass.env.values.insert(*value, scores);
        if reward.result == Elem::Text {
            scored.told.extra.resize(scored.texts.len(), Map::new());
            for (said, text) in scored.told.extra.iter_mut().zip(&scored.texts) {
                said.insert("text".into(), text.as_str().into());
            }
        }
        // A reward may log a `failed` of its own.
        let is_taken = scored.told.metrics.contains_key(FAILED);
        let key = if is_taken { "calls/failed" } else { FAILED };
        scored.told.metrics.insert(key.into(), scored.failed);
        let name = name(&self.job.graph, id);
        pass.hear(id, Remarks::of(name, scored.told, about));
        Ok(scored.warning.map(|warning| Fault::from(Box::new(warning))))
    }

    /// A reward and those that directly follow it, as far as this rank calls them and has their arguments.
    fn ready(&self, first: NodeId, pass: &Pass) -> Result<Vec<Ready<'_>>> {
        let graph = &self.job.graph;
        let order = graph.order(graph.dag.node(first).scope);
        let mut ready = vec![self.with_arguments(first, pass)?];
        for id in order.into_iter().skip_while(|id| *id != first).skip(1) {
            let node = graph.dag.node(id);
            let NodeKind::Reward { args, .. } = &node.kind else {
                break;
            };
            let mesh = self.job.placement.mesh(id);
            let is_own = mesh.is_none_or(|mesh| mesh.ranks().contains(&self.world.rank()));
            if !is_own || !args.iter().all(|arg| is_there(graph, *arg, pass)) {
                break;
            }
            ready.push(self.with_arguments(id, pass).map_err(|f| f.at(node.span))?);
        }
        Ok(ready)
    }

    fn with_arguments(&self, id: NodeId, pass: &Pass) -> Result<Ready<'_>> {
        let graph = &self.job.graph;
        let node = graph.dag.node(id);
        let NodeKind::Reward {
            reward,
            args,
            value,
        } = &node.kind
        else {
            return Err(Fault::new(format!("`{}` is no reward", node.name)));
        };
        let pool = self.pool(*reward)?;
        let axes = &graph.value(*value).ty.axes;
        let values = args
            .iter()
            .map(|a| expr::eval(graph, *a, &pass.env))
            .collect::<Result<Vec<_>>>()?;
        let shapes = &pass.env.shapes;
        let about = About::of(graph, args, axes, shapes);
        let rows = axes
            .first()
            .map_or(Ok(vec![]), |axis| pass.data_rows(graph, *axis))?;
        let calls = Calls::new(pool.reward(), &values, axes, shapes, &rows)?;
        Ok(Ready {
            node: id,
            pool,
            setting: self.setting(node, (pool, &calls), about.as_ref(), pass)?,
            calls,
            about,
        })
    }

    fn pool(&self, reward: RewardId) -> Result<&Pool> {
        let pool = self.rewards[reward.0 as usize].as_ref();
        pool.ok_or_else(|| Fault::new("this rank calls no such reward"))
    }

    /// What the function may ask of the run.
    fn setting(
        &self,
        node: &Node,
        (pool, calls): (&Pool, &Calls),
        about: Option<&About>,
        pass: &Pass,
    ) -> Result<Setting> {
        let mut setting = Setting {
            trainer_state: self.progress(node.scope, pass.iteration),
            ..Setting::default()
        };
        if let Some(data) = self.data_of(node) {
            setting.data_source = self.job.graph.data[data].path.clone();
            if pool.asks(Part::Rows) {
                let mut read = HashMap::new();
                for row in calls.rows() {
                    if let Entry::Vacant(unread) = read.entry(row) {
                        unread.insert(Arc::new(self.tables[data].for_rewards(row)?));
                    }
                    setting.rows.push(read[&row].clone());
                }
            }
        }
        let Some(About { rollout, responses }) = about else {
            return Ok(setting);
        };
        let Some(drawn) = pass.rollouts.get(rollout) else {
            return Ok(setting);
        };
        if pool.asks(Part::CompletionIds) {
            let tokens = responses.iter().map(|r| drawn.rows.responses[*r].clone());
            setting.completion_ids = tokens.collect();
        }
        if let Some(prompt) = prompt(&self.job.graph, *rollout).filter(|_| pool.asks(Part::Prompts))
        {
            let prompts = self.prompt_texts(prompt, *rollout, pass)?;
            let group = self.job.graph.rollout(*rollout).group;
            let group = group.map_or(Ok(1), |g| pass.env.shapes.length(g))?.max(1);
            let own = responses.iter().map(|r| prompts[r / group].clone());
            setting.prompts = own.collect();
        } else if pool.asks(Part::Prompts) {
            setting.prompts = responses
                .iter()
                .map(|r| serde_json::json!(drawn.asked[*r]))
                .collect();
        }
        Ok(setting)
    }

    /// The index of the data set whose rows a reward is called on.
    fn data_of(&self, node: &Node) -> Option<usize> {
        let graph = &self.job.graph;
        let rows = node
            .kind
            .values()
            .iter()
            .find_map(|v| graph.value(*v).ty.axes.first())
            .map(|axis| graph.origin(*axis));
        // Steps belong to the rows of their responses.
        let of_steps = rows.and_then(|rows| graph.axis(graph.steps(rows)?).parents.first());
        let rows = of_steps.map(|axis| graph.origin(*axis)).or(rows);
        let found = graph
            .loads(node.scope)
            .find(|(_, axis, _)| rows.is_none_or(|rows| rows == *axis));
        found.map(|(data, ..)| data.0 as usize)
    }

    /// How far the run is. An evaluation comes after its iteration, everything else is in the middle of it.
    fn progress(&self, scope: Scope, iteration: usize) -> Progress {
        let done = match scope {
            Scope::Step => iteration.saturating_sub(1),
            Scope::Eval(_) => iteration,
        };
        let (table, batch) = step_load(&self.job.graph).unwrap_or_default();
        let rows = self
            .tables
            .get(table)
            .map_or(1, |table| table.rows().max(1));
        Progress {
            epoch: (done * batch) as f64 / rows as f64,
            global_step: done,
            max_steps: self.scheduled,
            num_train_epochs: (self.scheduled * batch).div_ceil(rows),
            train_batch_size: batch,
        }
    }
}

impl Pass {
    /// Takes what a reward has told, here or on another rank.
    pub fn hear(&mut self, id: NodeId, remarks: Remarks) {
        let named = remarks.metrics.iter().map(|(name, x)| {
            let name = format!("{}/{name}", remarks.name);
            (name, x.is_finite().then_some(*x))
        });
        self.late_metrics.extend(named);
        self.remarks.insert(id, remarks);
    }

    /// Takes the remarks of the first round, with the mean of each metric over all rounds.
    pub fn hear_rounds(&mut self, mut rounds: Vec<Pass>) {
        for (id, mut remarks) in std::mem::take(&mut rounds[0].remarks)
            .into_iter()
            .collect::<BTreeMap<_, _>>()
        {
            let later = rounds.iter().filter_map(|round| round.remarks.get(&id));
            let mut all = BTreeMap::<String, Vec<f64>>::new();
            for (name, x) in std::iter::once(&remarks)
                .chain(later)
                .flat_map(|r| &r.metrics)
            {
                all.entry(name.clone()).or_default().push(*x);
            }
            let mean =
                |(name, xs): (String, Vec<f64>)| (name, xs.iter().sum::<f64>() / xs.len() as f64);
            remarks.metrics = all.into_iter().map(mean).collect();
            self.hear(id, remarks);
        }
    }

    /// Logs the share of a rollout's episodes that had a failure, if it was played with an environment.
    pub fn report_failed_episodes(&mut self, graph: &Graph, drawn: &Drawn) {
        let plays = |id: &NodeId| {
            let kind = &graph.dag.node(*id).kind;
            kind.rollout() == Some(drawn.rollout) && external(kind).is_some()
        };
        if let Some(id) = graph.dag.order().find(plays) {
            let failed = drawn.episodes.iter().filter(|e| e.has_failed).count();
            let share = failed as f64 / drawn.episodes.len().max(1) as f64;
            self.late_metrics
                .insert(format!("{}/{FAILED}", name(graph, id)), Some(share));
        }
    }

    /// What rewards have said of a response, by their names.
    pub fn said_of(
        &self,
        rollout: RolloutId,
        response: usize,
    ) -> BTreeMap<&str, &Map<String, Json>> {
        let about = self.remarks.values().filter(|r| r.rollout == Some(rollout));
        let said = about.filter_map(|r| Some((r.name.as_str(), r.responses.get(&response)?)));
        said.collect()
    }
}

impl Remarks {
    fn of(name: String, told: Told, about: Option<About>) -> Remarks {
        let mut responses = BTreeMap::new();
        let calls = about.iter().flat_map(|about| &about.responses);
        for (response, said) in calls.zip(told.extra) {
            if *response < SAMPLES && !said.is_empty() {
                responses.entry(*response).or_insert(said);
            }
        }
        Remarks {
            name,
            rollout: about.map(|about| about.rollout),
            responses,
            metrics: told.metrics,
        }
    }
}

impl About {
    /// Of arguments that are broadcast to `axes`; none where no response is among them.
    fn of(graph: &Graph, args: &[ExprRef], axes: &[AxisId], shapes: &Shapes) -> Option<About> {
        let rollout = args.iter().find_map(|arg| scored(graph, *arg))?;
        let lengths = |axes: &[AxisId]| -> Option<Vec<usize>> {
            axes.iter().map(|axis| shapes.length(*axis).ok()).collect()
        };
        let declared = graph.rollout(rollout);
        let own = [Some(declared.rows), declared.over, declared.group];
        let own: Vec<AxisId> = own.into_iter().flatten().collect();
        // The calls may be made for a part of the rows.
        let along = own.iter().map(|own| {
            let mut places = axes.iter().map(|axis| shapes.positions(*axis, *own).ok());
            let at = places.position(|places| places.is_some())?;
            Some((at, shapes.positions(axes[at], *own).ok()?))
        });
        let along: Vec<(usize, Vec<usize>)> = along.collect::<Option<_>>()?;
        let (all, own) = (lengths(axes)?, lengths(&own)?);
        let response = |call: usize| {
            let mut place = vec![0; all.len()];
            let mut rest = call;
            for (place, length) in place.iter_mut().zip(&all).rev() {
                (*place, rest) = (rest % length, rest / length);
            }
            let places = along.iter().map(|(at, positions)| positions[place[*at]]);
            places
                .zip(&own)
                .fold(0, |sum, (at, length)| sum * length + at)
        };
        Some(About {
            rollout,
            responses: (0..all.iter().product()).map(response).collect(),
        })
    }
}

/// The rollout whose text an expression reads.
fn scored(graph: &Graph, root: ExprRef) -> Option<RolloutId> {
    let mut open = vec![root];
    while let Some(e) = open.pop() {
        let expr = graph.expr(e);
        open.extend(expr.args.iter().rev());
        let Op::Value(value) = expr.op else { continue };
        match graph.node_of(value).map(|id| &graph.dag.node(id).kind) {
            Some(NodeKind::Map { expr, .. }) => open.push(*expr),
            Some(
                NodeKind::Generate {
                    members, rollout, ..
                }
                | NodeKind::Answer {
                    members, rollout, ..
                }
                | NodeKind::Select {
                    members, rollout, ..
                },
            ) if [Member::Text, Member::Chat]
                .iter()
                .any(|member| members.contains(&(*member, value))) =>
            {
                return Some(*rollout);
            }
            _ => {}
        }
    }
    None
}

/// What a rollout continues; a selection keeps that per response.
fn prompt(graph: &Graph, rollout: RolloutId) -> Option<ExprRef> {
    let makes = |id: &NodeId| graph.dag.node(*id).kind.rollout() == Some(rollout);
    match &graph.dag.node(graph.dag.order().find(makes)?).kind {
        NodeKind::Generate { prompt, .. } | NodeKind::Answer { prompt, .. } => Some(*prompt),

        _ => None,
    }
}

/// Whether everything that an expression reads has been computed.
fn is_there(graph: &Graph, root: ExprRef, pass: &Pass) -> bool {
    let expr = graph.expr(root);
    let own = match expr.op {
        Op::Value(value) => pass.env.values.contains_key(&value),
        _ => true,
    };
    own && expr.args.iter().all(|arg| is_there(graph, *arg, pass))
}

/// The reward that a node calls, or the environment that it plays with.
fn external(kind: &NodeKind) -> Option<RewardId> {
    match kind {
        NodeKind::Reward { reward, .. } => Some(*reward),
        NodeKind::Generate { with, .. } => Some(with.as_ref()?.env),
        _ => None,
    }
}

/// The prefix of a call's metrics: the name of its reward or environment, or of the call where there are several.
fn name(graph: &Graph, id: NodeId) -> String {
    let node = graph.dag.node(id);
    let of = |id: NodeId| external(&graph.dag.node(id).kind);
    let calls = graph
        .order(node.scope)
        .into_iter()
        .filter(|other| of(*other) == of(id));
    match of(id).filter(|_| calls.count() == 1) {
        Some(reward) => graph.rewards[reward.0 as usize].name.clone(),
        None => node.name.clone(),
    }
}
