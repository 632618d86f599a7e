//! Where the parameters of a model, or of a part of it, lie in its buffer, in the order of the decoder.

use std::ops::Range;

use rlhf_checkpoint::NormKind;
use rlhf_checkpoint::delta::Delta;
use rlhf_checkpoint::family::QkNorm;
use rlhf_kernels::delta;

use crate::model::HeadKind;
use crate::model::architecture::SCALAR_HEAD;
use crate::model::config::{Config, Routing};
use crate::model::names::{DeltaNames, ExpertNames, Form, MlpNames, QkvNames};
use crate::model::parallel::shard::ModelShard;
use crate::model::params::extent::{Extent, Replication, Rows};
use crate::model::params::weights::{
    Dense, Experts, Layer, Mlp, NormWeights, Parameter, SharedExpert, Slot, Weights,
};

/// The places of all parameters of a model, or of those that a rank holds.
#[derive(Debug)]
pub struct ParameterMap {
    /// Places by the decoder's names.
    pub weights: Weights<Slot>,
    /// Stored tensors in buffer order, each element of the buffer in exactly one.
    pub parameters: Vec<Parameter>,
    /// Where each layer lies.
    pub layers: Vec<Range<i64>>,
}

impl ParameterMap {
    /// The layout of this part of a model of this shape.
    pub fn new(whole: &Config, shard: &ModelShard) -> ParameterMap {
        let names = whole.family.names;
        let hidden = whole.hidden as i64;
        let table = [whole.vocab as i64, hidden];
        let tokens = span(shard.vocabulary(whole), 1);
        let mut at = Cursor {
            offset: 0,
            parameters: Vec::new(),
            whole,
            own: &shard.of(whole),
            shard,
        };
        let tokens_of = |name: &str| {
            (
                format!("{name}.weight"),
                Extent::rows(&table, tokens.clone()),
            )
        };
        let absent = |shape: &[i64]| Slot {
            offset: 0,
            shape: shape.to_vec(),
        };
        let (embed, positions) = if shard.is_first() {
            let (name, extent) = tokens_of(names.embed);
            let shape = [whole.positions as i64, hidden];
            let table = |name: &str| at_table(name, &shape, shard);
            (
                at.push(name, extent, Form::Plain),
                names
                    .positions
                    .map(table)
                    .map(|(n, e)| at.push(n, e, Form::Plain)),
            )
        } else {
            (absent(&[0, hidden]), None)
        };
        let mut spans = vec![];
        let mut spanned = |i| {
            let start = at.offset;
            let layer = layer(&mut at, i);
            spans.push(start..at.offset);
            layer
        };
        let layers = shard.layers(whole).map(&mut spanned).collect();
        let (norm, head) = if shard.is_last() {
            let norm = at.norm(names.norm, hidden, Replication::Alike);
            let head = match whole.head {
                HeadKind::Scalar => at.alike(SCALAR_HEAD, &[1, hidden]),
                HeadKind::Language if whole.tied && shard.is_first() => embed.clone(),
                HeadKind::Language if whole.tied => {
                    // The first stage's embedding once more, for which that stage speaks.
                    let (name, mut extent) = tokens_of(names.embed);
                    extent.rows[0].counted = false;
                    at.push(name, extent, Form::Plain)
                }
                HeadKind::Language => {
                    let (name, extent) = tokens_of(names.head);
                    at.push(name, extent, Form::Plain)
                }
            };
            (norm, head)
        } else {
            (
                NormWeights {
                    weight: absent(&[0]),
                    bias: None,
                },
                absent(&[0, hidden]),
            )
        };
        ParameterMap {
            weights: Weights {
                embed,
                positions,
                layers,
                norm,
                head,
            },
            parameters: at.parameters,
            layers: spans,
        }
    }

    /// The parts of the buffer for which another rank speaks, where each number counts once.
    pub fn silent(&self) -> Vec<Range<i64>> {
        let mut found = vec![];
        for parameter in &self.parameters {
            let width = parameter.extent.columns.end - parameter.extent.columns.start;
            let mut at = parameter.slot.offset;
            for rows in &parameter.extent.rows {
                let end = at + (rows.range.end - rows.range.start) * width;
                if !rows.counted {
                    found.push(at..end);
                }
                at = end;
            }
        }
        found
    }

    /// The stored tensors that a slot joins.
    pub(crate) fn within(&self, slot: &Slot) -> &[Parameter] {
        let before = |offset| self.parameters.partition_point(|p| p.slot.offset < offset);
        &self.parameters[before(slot.offset)..before(slot.offset + slot.len())]
    }

    /// Elements of the buffer.
    pub fn len(&self) -> i64 {
        self.parameters.iter().map(|p| p.slot.len()).sum()
    }

    /// Whether there is nothing in it.
    pub fn is_empty(&self) -> bool {
        self.parameters.is_empty()
    }
}

/// Parameters of a model of this shape.
pub fn parameter_count(config: &Config) -> u64 {
    ParameterMap::new(config, &ModelShard::WHOLE).len() as u64
}

fn at_table(name: &str, shape: &[i64], shard: &ModelShard) -> (String, Extent) {
    let extent = Extent::whole(shape, Replication::Alike, shard.tp.index == 0);
    (format!("{name}.weight"), extent)
}

/// Neighbouring things of `width` rows or columns each, in rows or columns.
fn span(things: Range<usize>, width: usize) -> Range<i64> {
    (things.start * width) as i64..(things.end * width) as i64
}

fn layer(at: &mut Cursor, index: usize) -> Layer<Slot> {
    let whole = at.whole;
    let names = whole.family.names;
    let hidden = whole.hidden as i64;
    let name = |part: &str| format!("{}{index}.{part}", names.layer);
    let norm = |at: &mut Cursor, part: Option<&str>| {
        part.map(|part| at.norm(&name(part), hidden, Replication::Stream))
    };
    let input_norm = norm(at, names.input_norm);
    let Mixer {
        qkv,
        qkv_bias,
        qk_norm,
        delta,
        o,
        o_bias,
    } = match (whole.delta(index), &names.delta) {
        (Some(shape), Some(parts)) => gated_delta(at, shape, parts, &name),
        _ => attention(at, &name),
    };
    let attention_norm = norm(at, names.attention_norm);
    let post_norm = norm(at, names.post_norm);
    let mlp = match (whole.experts(index), &names.experts) {
        (Some(routing), Some(parts)) => Mlp::Experts(experts(at, routing, parts, &name)),
        _ => Mlp::Dense(dense(at, &name)),
    };
    let mlp_norm = norm(at, names.mlp_norm);
    Layer {
        input_norm,
        qkv,
        qkv_bias,
        qk_norm,
        delta,
        o,
        o_bias,
        attention_norm,
        post_norm,
        mlp,
        mlp_norm,
    }
}

/// The fields of a [`Layer`] by which tokens see each other.
struct Mixer {
    qkv: Slot,
    qkv_bias: Option<Slot>,
    qk_norm: Option<[NormWeights<Slot>; 2]>,
    delta: Option<delta::Weights<Slot>>,
    o: Slot,
    o_bias: Option<Slot>,
}

fn attention(at: &mut Cursor, name: &impl Fn(&str) -> String) -> Mixer {
    let (whole, shard) = (at.whole, at.shard);
    let (names, hidden) = (whole.family.names, whole.hidden as i64);
    let (qkv, qkv_bias) = projections(at, name);
    let qk_norm = names.qk_norm.zip(whole.qk_norm).map(|([q, k], over)| {
        [(q, whole.heads), (k, whole.kv_heads)].map(|(part, heads)| {
            let heads = if over == QkNorm::Whole { heads } else { 1 };
            at.norm(
                &name(part),
                (heads * whole.head_dim) as i64,
                Replication::Summed,
            )
        })
    });
    let shape = [hidden, (whole.heads * whole.head_dim) as i64];
    let own = Extent::columns(&shape, span(shard.heads(whole), whole.head_dim));
    Mixer {
        qkv,
        qkv_bias,
        qk_norm,
        delta: None,
        o: at.matrix(&name(names.o), own, names.matrices),
        o_bias: whole
            .o_bias
            .then(|| at.bias(&name(names.o), hidden, Replication::Alike)),
    }
}

fn gated_delta(
    at: &mut Cursor,
    shape: &Delta,
    names: &DeltaNames,
    name: &impl Fn(&str) -> String,
) -> Mixer {
    let (hidden, own_heads) = (at.whole.hidden as i64, at.shard.width(shape.heads));
    let [keys, values, heads] = [shape.keys(), shape.values(), shape.heads].map(|n| n as i64);
    let own_keys = span(at.shard.width(shape.key_heads), shape.key_dim);
    let (own_values, own_heads) = (span(own_heads.clone(), shape.value_dim), span(own_heads, 1));
    let channels = |columns: i64| {
        let rows = |(own, before): (&Range<i64>, i64)| Rows {
            range: own.start + before..own.end + before,
            held: Replication::Apart,
            counted: true,
        };
        Extent {
            whole: vec![2 * keys + values, columns],
            rows: [(&own_keys, 0), (&own_keys, keys), (&own_values, 2 * keys)]
                .map(rows)
                .into(),
            columns: 0..columns,
        }
    };
    let strength = Extent::rows(&[heads, hidden], own_heads.clone());
    let inputs = [
        channels(hidden),
        Extent::rows(&[values, hidden], own_values.clone()),
        strength.clone(),
        strength,
    ];
    let inputs: Vec<Slot> = names
        .inputs
        .iter()
        .zip(inputs)
        .map(|(part, extent)| at.matrix(&name(part), extent, Form::Plain))
        .collect();
    let delta = delta::Weights {
        taps: at.matrix(&name(names.taps), channels(shape.taps as i64), Form::Taps),
        log_rate: at.push(
            name(names.log_rate),
            Extent::rows(&[heads], own_heads.clone()),
            Form::Plain,
        ),
        bias: at.push(
            name(names.bias),
            Extent::rows(&[heads], own_heads),
            Form::Plain,
        ),
        norm: at
            .norm(
                &name(names.norm),
                shape.value_dim as i64,
                Replication::Summed,
            )
            .weight,
    };
    Mixer {
        qkv: rows(&inputs[0], inputs.iter().map(|slot| slot.shape[0]).sum()),
        qkv_bias: None,
        qk_norm: None,
        delta: Some(delta),
        o: at.matrix(
            &name(names.out),
            Extent::columns(&[hidden, values], own_values),
            Form::Plain,
        ),
        o_bias: None,
    }
}

/// The query, key and value projections as one, and their biases as one.
fn projections(at: &mut Cursor, name: &impl Fn(&str) -> String) -> (Slot, Option<Slot>) {
    let (whole, shard) = (at.whole, at.shard);
    let names = whole.family.names;
    let hidden = whole.hidden as i64;
    let query_rows = whole.head_dim + whole.gates_width() / whole.heads;
    let (heads, keys) = (
        span(0..whole.heads, query_rows),
        span(0..whole.kv_heads, whole.head_dim),
    );
    let twins = shard.twins(whole);
    let held = match twins {
        1 => Replication::Apart,
        n => Replication::Twins(n),
    };
    let queries = Rows {
        range: span(shard.heads(whole), query_rows),
        held: Replication::Apart,
        counted: true,
    };
    let own_keys = Rows {
        range: span(shard.kv_heads(whole), whole.head_dim),
        held,
        counted: shard.tp.index % twins == 0,
    };
    let all = (at.own.qkv_width() + at.own.gates_width()) as i64;
    let extent = |rows: Vec<Rows>, count: i64, columns: i64| Extent {
        whole: match columns {
            1 => vec![count],
            _ => vec![count, columns],
        },
        rows,
        columns: 0..columns,
    };
    match names.qkv {
        QkvNames::Separate(parts) | QkvNames::Gated(parts) => {
            let parts = [
                (name(parts[0]), &queries, heads.end),
                (name(parts[1]), &own_keys, keys.end),
                (name(parts[2]), &own_keys, keys.end),
            ];
            let mut slots = parts.iter().map(|(name, rows, count)| {
                let extent = extent(vec![(*rows).clone()], *count, hidden);
                at.matrix(name, extent, Form::Plain)
            });
            let first = slots.next();
            slots.for_each(drop);
            let mut biases = parts
                .iter()
                .filter(|_| whole.qkv_bias)
                .map(|(name, rows, count)| {
                    let extent = extent(vec![(*rows).clone()], *count, 1);
                    at.push(format!("{name}.bias"), extent, Form::Plain)
                });
            let bias = biases.next();
            biases.for_each(drop);
            // There are three projections.
            let first = first.expect("the query projection");
            (rows(&first, all), bias.map(|b| rows(&b, all)))
        }
        QkvNames::Fused(part) | QkvNames::Interleaved(part) => {
            let form = match names.qkv {
                QkvNames::Interleaved(_) => Form::Interleaved(whole.heads as i64),
                _ => names.matrices,
            };
            // Among the rows of the whole tensor keys follow all queries, and values follow all keys.
            let moved = |rows: &Rows, by: i64| Rows {
                range: rows.range.start + by..rows.range.end + by,
                ..rows.clone()
            };
            let three = vec![
                queries.clone(),
                moved(&own_keys, heads.end),
                moved(&own_keys, heads.end + keys.end),
            ];
            let count = heads.end + 2 * keys.end;
            let weight = at.matrix(&name(part), extent(three.clone(), count, hidden), form);
            let bias = whole.qkv_bias.then(|| {
                let name = format!("{}.bias", name(part));
                at.push(name, extent(three, count, 1), form)
            });
            (weight, bias)
        }
    }
}

fn dense(at: &mut Cursor, name: &impl Fn(&str) -> String) -> Dense<Slot> {
    let (whole, shard) = (at.whole, at.shard);
    let names = whole.family.names;
    let (hidden, width) = (whole.hidden as i64, whole.intermediate as i64);
    let (form, bias) = (names.matrices, whole.mlp_bias);
    let own = span(shard.width(whole.intermediate), 1);
    let count = own.end - own.start;
    let (wide, wide_bias, last) = match names.mlp {
        MlpNames::Gated([gate, up, down]) => {
            let part = || Extent::rows(&[width, hidden], own.clone());
            let wide = at.matrix(&name(gate), part(), form);
            at.matrix(&name(up), part(), form);
            let part = |name: String| (format!("{name}.bias"), Extent::rows(&[width], own.clone()));
            let biases = bias.then(|| {
                let [gate, up] = [gate, up].map(|n| part(name(n)));
                let first = at.push(gate.0, gate.1, Form::Plain);
                at.push(up.0, up.1, Form::Plain);
                first
            });
            (
                rows(&wide, 2 * count),
                biases.map(|b| rows(&b, 2 * count)),
                down,
            )
        }
        MlpNames::FusedGated([both, down]) => {
            let two = |shape: &[i64]| {
                let mut extent = Extent::rows(shape, own.clone());
                let up = Rows {
                    range: own.start + width..own.end + width,
                    ..extent.rows[0].clone()
                };
                extent.rows.push(up);
                extent
            };
            let wide = at.matrix(&name(both), two(&[2 * width, hidden]), form);
            let name = format!("{}.bias", name(both));
            let bias = bias.then(|| at.push(name, two(&[2 * width]), Form::Plain));
            (wide, bias, down)
        }
        MlpNames::Plain([up, down]) => {
            let part = |shape: &[i64]| Extent::rows(shape, own.clone());
            let wide = at.matrix(&name(up), part(&[width, hidden]), form);
            let name = format!("{}.bias", name(up));
            let bias = bias.then(|| at.push(name, part(&[width]), Form::Plain));
            (wide, bias, down)
        }
    };
    let down = Extent::columns(&[hidden, width], own);
    Dense {
        wide,
        wide_bias,
        down: at.matrix(&name(last), down, form),
        down_bias: bias.then(|| at.bias(&name(last), hidden, Replication::Alike)),
    }
}

fn experts(
    at: &mut Cursor,
    routing: &Routing,
    names: &ExpertNames,
    name: &impl Fn(&str) -> String,
) -> Experts<Slot> {
    let hidden = at.whole.hidden as i64;
    let own = at.shard.experts(routing);
    let part = span(at.shard.expert_width(routing), 1);
    let (all, width, count) = (
        routing.width as i64,
        part.end - part.start,
        own.len() as i64,
    );
    let [gate, up, down] = names.projections;
    let of = |e: usize, part: &str| name(&format!("{}{e}.{part}", names.expert));
    let router = at.alike(&name(names.router), &[routing.experts as i64, hidden]);
    let stacked = |offset, rows, columns| Slot {
        offset,
        shape: vec![rows, columns],
    };
    let wide = stacked(at.offset, count * 2 * width, hidden);
    for e in own.clone() {
        for projection in [gate, up] {
            let extent = Extent::rows(&[all, hidden], part.clone());
            at.matrix(&of(e, projection), extent, Form::Plain);
        }
    }
    let downs = stacked(at.offset, count * hidden, width);
    for e in own {
        let extent = Extent::columns(&[hidden, all], part.clone());
        at.matrix(&of(e, down), extent, Form::Plain);
    }
    let shared = names.shared.map(|start| {
        shared_expert(
            at,
            routing.shared,
            names,
            &|part| name(&format!("{start}{part}")),
            names.shared_gate.map(name),
        )
    });
    Experts {
        router,
        wide,
        down: downs,
        count,
        shared,
    }
}

fn shared_expert(
    at: &mut Cursor,
    width: usize,
    names: &ExpertNames,
    name: &impl Fn(&str) -> String,
    gate: Option<String>,
) -> SharedExpert<Slot> {
    let (hidden, own) = (at.whole.hidden as i64, span(at.shard.width(width), 1));
    let [wide, _] = [0, 1].map(|i| {
        at.matrix(
            &name(names.projections[i]),
            Extent::rows(&[width as i64, hidden], own.clone()),
            Form::Plain,
        )
    });
    // Each rank's part of the output gives a part of the gate's gradient.
    let everywhere = Extent::whole(&[1, hidden], Replication::Summed, at.shard.tp.index == 0);
    SharedExpert {
        wide: rows(&wide, 2 * wide.shape[0]),
        down: at.matrix(
            &name(names.projections[2]),
            Extent::columns(&[hidden, width as i64], own),
            Form::Plain,
        ),
        gate: gate.map(|name| at.matrix(&name, everywhere, Form::Plain)),
    }
}

/// The slot that starts where `first` does and takes in its neighbours up to `rows` rows.
fn rows(first: &Slot, rows: i64) -> Slot {
    let mut shape = first.shape.clone();
    shape[0] = rows;
    Slot {
        offset: first.offset,
        shape,
    }
}

/// Gives out neighbouring places.
struct Cursor<'c> {
    offset: i64,
    parameters: Vec<Parameter>,
    whole: &'c Config,
    /// The shape of the part.
    own: &'c Config,
    shard: &'c ModelShard,
}

impl Cursor<'_> {
    fn matrix(&mut self, name: &str, extent: Extent, form: Form) -> Slot {
        self.push(format!("{name}.weight"), extent, form)
    }

    /// A matrix that all ranks hold.
    fn alike(&mut self, name: &str, shape: &[i64]) -> Slot {
        let extent = Extent::whole(shape, Replication::Alike, self.shard.tp.index == 0);
        self.matrix(name, extent, Form::Plain)
    }

    fn norm(&mut self, name: &str, width: i64, held: Replication) -> NormWeights<Slot> {
        let extent = Extent::whole(&[width], held, self.shard.tp.index == 0);
        let weight = self.matrix(name, extent, Form::Plain);
        let bias = self.whole.norm.kind == NormKind::Layer;
        NormWeights {
            weight,
            bias: bias.then(|| self.bias(name, width, held)),
        }
    }

    fn bias(&mut self, name: &str, length: i64, held: Replication) -> Slot {
        let extent = Extent::whole(&[length], held, self.shard.tp.index == 0);
        self.push(format!("{name}.bias"), extent, Form::Plain)
    }

    fn push(&mut self, name: String, extent: Extent, form: Form) -> Slot {
        let slot = Slot {
            offset: self.offset,
            shape: extent.shape(),
        };
        self.offset += slot.len();
        self.parameters.push(Parameter {
            name,
            slot: slot.clone(),
            form,
            extent,
        });
        slot
    }
}
