//! Tree attention over packed lines: by a kernel on the processor, by FlashAttention on a GPU, and here by single operators
//! of libtorch for what neither serves.
//!
//! Queries are gathered into [`Block`]s of equal length, each with the keys it may see; query heads
//! that share a key head become further queries of it, so keys are never repeated. Padding exists only
//! here, where responses of unlike length share a block.

use rlhf_kernels::attention::{AttentionShape, ScoreConfig};
use rlhf_kernels::flash;
use rlhf_kernels::tree_attention::{Branch, TreeAttention};
use tch::{Device, Kind, Tensor};

use crate::model::config::Config;
use crate::model::ops::flash::Flash;
use crate::model::ops::wide;
use crate::model::{Model, PrefixSharing};

/// Most queries of one block along the sequence: bounds the scores of a long response.
const QUERIES: i64 = 256;
/// Most scores of one block over all heads.
const SCORES: i64 = 1 << 23;
/// Longest key range for which probabilities are kept for the backward pass; beyond it they are
/// computed again, since they would outgrow the other activations.
const KEPT_KEYS: i64 = 512;

/// Head counts and widths, and what is done with the products of queries and keys.
#[derive(Clone, Copy, Debug)]
struct Heads {
    /// Key and value heads.
    keys: i64,
    /// Query heads for each key head.
    share: i64,
    width: i64,
    /// Factor of the products.
    scale: f64,
    /// The bound c of the scaled products x, which become c · tanh(x / c).
    cap: Option<f64>,
    /// Keys a query sees at most, its own among them.
    window: i64,
}

/// The attention of one packed batch; serves every layer.
#[derive(Debug)]
pub struct Attention {
    heads: Heads,
    way: Way,
}

/// By what it is computed.
#[derive(Debug)]
enum Way {
    Blocks(Vec<Block>),
    Flash(Flash),
    Kernel(TreeAttention),
}

/// What is kept for the backward pass.
#[derive(Debug)]
pub enum Kept {
    /// Attention probabilities, one entry a block.
    Blocks(Vec<Option<Tensor>>),
    /// What FlashAttention wants back.
    Flash(Vec<flash::Saved>),
    Nothing,
}

/// `count` query ranges of `queries` lines, each seeing `keys` lines.
#[derive(Debug)]
struct Block {
    count: i64,
    queries: i64,
    keys: i64,
    /// Packed lines of the queries, `[count · queries]`; a padded one names line 0.
    from: Tensor,
    /// Packed lines of the keys, `[count · keys]`.
    to: Tensor,
    /// Where in `from` padding stands and where it does not; none when there is no padding.
    padding: Option<Padding>,
    /// 0 where a query may look and −∞ elsewhere, `[share · queries, keys]`.
    mask: Tensor,
}

/// Neighbouring packed lines.
#[derive(Clone, Copy, Debug)]
struct PackedRange {
    start: i64,
    len: i64,
}

#[derive(Debug)]
struct Padding {
    padded: Tensor,
    real: Tensor,
    /// Packed lines of the real queries.
    lines: Tensor,
}

impl Attention {
    /// Plans the attention of these branches in layers with this window.
    pub fn new(
        config: &Config,
        window: Option<usize>,
        branches: &[Branch],
        (kind, device): (Kind, Device),
    ) -> Attention {
        let heads = Heads {
            keys: config.kv_heads as i64,
            share: (config.heads / config.kv_heads) as i64,
            width: config.head_dim as i64,
            scale: config.query_scale,
            cap: config.attention_cap,
            window: window.map_or(i64::MAX, |w| w as i64),
        };
        if has_flash(config, kind, device) {
            let flash = Flash::new(config, window, branches, device);
            let way = Way::Flash(flash);
            return Attention { heads, way };
        }
        if device == Device::Cpu && kind != Kind::Double {
            let shape = AttentionShape {
                layers: config.layers,
                heads: config.heads,
                kv_heads: config.kv_heads,
                dim: config.head_dim,
            };
            let rule = ScoreConfig {
                scale: heads.scale as f32,
                cap: heads.cap.map(|cap| cap as f32),
                window,
            };
            let way = Way::Kernel(TreeAttention::new(shape, rule, branches));
            return Attention { heads, way };
        }
        let mut blocks = Vec::new();
        for siblings in branches.chunk_by(|a, b| a.before == b.before) {
            let before: Vec<i64> = siblings[0]
                .before
                .iter()
                .cloned()
                .flatten()
                .map(|line| line as i64)
                .collect();
            let spans = siblings
                .iter()
                .map(|Branch { tokens: lines, .. }| PackedRange {
                    start: lines.start as i64,
                    len: lines.len() as i64,
                });
            plan(&mut blocks, heads, &before, &spans.collect::<Vec<_>>());
        }
        let blocks = blocks.into_iter().map(|block| block.on(device));
        let way = Way::Blocks(blocks.collect());
        Attention { heads, way }
    }

    /// Attention output `[packed, heads · width]` from the fused projections `qkv`
    /// `[packed, (heads + 2 · kv_heads) · width]`, positions already applied.
    pub fn forward(&self, qkv: &Tensor) -> Tensor {
        match &self.way {
            Way::Blocks(blocks) => self.run(blocks, qkv, |_, _| ()),
            Way::Flash(flash) => flash.forward(qkv).0,
            Way::Kernel(kernel) => kernel.forward(qkv),
        }
    }

    /// The same, keeping what the backward pass would otherwise compute again.
    pub fn forward_kept(&self, qkv: &Tensor) -> (Tensor, Kept) {
        let blocks = match &self.way {
            Way::Blocks(blocks) => blocks,
            Way::Kernel(kernel) => return (kernel.forward(qkv), Kept::Nothing),
            Way::Flash(flash) => {
                let (out, kept) = flash.forward(qkv);
                return (out, Kept::Flash(kept));
            }
        };
        let mut kept = Vec::with_capacity(blocks.len());
        let out = self.run(blocks, qkv, |block, probabilities| {
            kept.push((block.keys <= KEPT_KEYS).then_some(probabilities));
        });
        (out, Kept::Blocks(kept))
    }

    fn run(&self, blocks: &[Block], qkv: &Tensor, mut keep: impl FnMut(&Block, Tensor)) -> Tensor {
        let heads = self.heads;
        let mut out = Tensor::empty([qkv.size()[0], heads.query_width()], like(qkv));
        for block in blocks {
            let (q, k, v) = block.gather(heads, qkv);
            let probabilities = block.probabilities(heads, &q, &k);
            let mixed = block
                .lines(heads, &probabilities.bmm(&v))
                .to_kind(qkv.kind());
            block.scatter(&mut out, &mixed);
            keep(block, probabilities);
        }
        out
    }

    /// Gradient with respect to `qkv`, given that of the output.
    pub fn backward(&self, qkv: &Tensor, kept: &Kept, grad: &Tensor) -> Tensor {
        let (blocks, kept) = match (&self.way, kept) {
            (Way::Blocks(blocks), Kept::Blocks(kept)) => (blocks, kept),
            (Way::Flash(flash), Kept::Flash(kept)) => return flash.backward(qkv, kept, grad),
            (Way::Kernel(kernel), _) => return kernel.backward(qkv, grad),
            _ => unreachable!("what was kept is of the same attention"),
        };
        let heads = self.heads;
        let split = heads.query_width();
        let d_qkv = Tensor::zeros(qkv.size(), like(qkv));
        let mut d_q = d_qkv.narrow(1, 0, split);
        let mut d_kv = d_qkv.narrow(1, split, d_qkv.size()[1] - split);
        for (block, kept) in blocks.iter().zip(kept) {
            let (q, k, v) = block.gather(heads, qkv);
            let probabilities = match kept {
                Some(p) => p.shallow_clone(),
                None => block.probabilities(heads, &q, &k),
            };
            let d_out = block.gather_grad(heads, grad);
            let d_v = probabilities.transpose(-2, -1).bmm(&d_out);
            let d_p = d_out.bmm(&v.transpose(-2, -1));
            let d_s =
                Tensor::internal_softmax_backward_data(&d_p, &probabilities, -1, wide(qkv.kind()));
            let d_s = match heads.cap {
                None => d_s * heads.scale,
                Some(cap) => {
                    let bent = block.bent(heads, cap, &q, &k);
                    d_s * (1.0 - bent.square()) * heads.scale
                }
            };
            let d_k = d_s.transpose(-2, -1).bmm(&q);
            let d_queries = block.lines(heads, &d_s.bmm(&k)).to_kind(qkv.kind());
            block.scatter(&mut d_q, &d_queries);
            let pair = Tensor::cat(&[block.keyed(heads, &d_k), block.keyed(heads, &d_v)], 1);
            let _ = d_kv.index_add_(0, &block.to, &pair.to_kind(qkv.kind()));
        }
        d_qkv
    }
}

impl Model {
    /// What the sequences of its passes share. The balance of experts counts every response's tokens, a gated delta
    /// layer hands its state on only where a branch ends, and a GPU without FlashAttention needs few and large blocks.
    pub fn sharing(&self) -> PrefixSharing {
        let takes_branches = self.device() == Device::Cpu
            || has_flash(&self.config, self.flat.kind(), self.device());
        if takes_branches && self.config.routing.is_none() && self.config.delta.is_none() {
            PrefixSharing::Prefixes
        } else {
            PrefixSharing::Prompts
        }
    }
}

fn has_flash(config: &Config, kind: Kind, device: Device) -> bool {
    config.attention_cap.is_none() && flash::serves(device, kind, config.head_dim)
}

impl Heads {
    fn query_width(self) -> i64 {
        self.keys * self.share * self.width
    }
}

fn like(tensor: &Tensor) -> (Kind, Device) {
    (tensor.kind(), tensor.device())
}

/// Adds the blocks of spans that each see `before` and themselves.
fn plan(blocks: &mut Vec<Block>, heads: Heads, before: &[i64], spans: &[PackedRange]) {
    let mut short: Vec<PackedRange> = Vec::new();
    for &span in spans {
        match span.len {
            0 => {}
            len if len <= QUERIES => short.push(span),
            len => (0..len).step_by(QUERIES as usize).for_each(|at| {
                let end = len.min(at + QUERIES);
                blocks.push(Block::new(heads, before, &[span], at, end - at));
            }),
        }
    }
    short.sort_by_key(|s| std::cmp::Reverse(s.len));
    while let Some(first) = short.first() {
        let longest = first.len;
        let scores = heads.keys * heads.share * longest * (before.len() as i64 + longest);
        let room = (SCORES / scores).max(1) as usize;
        // Unlike lengths share a block while at most a quarter of it is padding.
        let alike = short
            .iter()
            .take_while(|s| 4 * s.len >= 3 * longest)
            .count();
        let rest = short.split_off(alike.min(room));
        blocks.push(Block::new(heads, before, &short, 0, longest));
        short = rest;
    }
}

impl Block {
    /// Queries `at..at + queries` of each span, seeing `before` and the span up to themselves.
    fn new(heads: Heads, before: &[i64], spans: &[PackedRange], at: i64, queries: i64) -> Block {
        let mut from = Vec::new();
        let mut to = Vec::new();
        // Keys that the window hides even from the first query.
        let unseen = (before.len() as i64 + at + 1 - heads.window).max(0);
        let (mut padded, mut real, mut lines) = (Vec::new(), Vec::new(), Vec::new());
        for span in spans {
            let line = |i: i64| if i < span.len { span.start + i } else { 0 };
            for i in at..at + queries {
                let slot = from.len() as i64;
                from.push(line(i));
                if i < span.len {
                    real.push(slot);
                    lines.push(line(i));
                } else {
                    padded.push(slot)
                }
            }
            // Padding among the keys comes after every real query, where the mask hides it.
            let own = (0..at + queries).map(line);
            let seen = before.iter().copied().chain(own);
            to.extend(seen.skip(unseen as usize));
        }
        let keys = before.len() as i64 + at + queries - unseen;
        let hidden = Tensor::full(
            [queries, keys],
            f64::NEG_INFINITY,
            (Kind::Float, Device::Cpu),
        );
        let mut mask = hidden.triu(keys - queries + 1);
        if heads.window < keys {
            mask += hidden.tril(keys - queries - heads.window);
        }
        Block {
            count: spans.len() as i64,
            queries,
            keys,
            from: Tensor::from_slice(&from),
            to: Tensor::from_slice(&to),
            padding: (!padded.is_empty()).then(|| Padding {
                padded: Tensor::from_slice(&padded),
                real: Tensor::from_slice(&real),
                lines: Tensor::from_slice(&lines),
            }),
            mask: mask.repeat([heads.share, 1]),
        }
    }

    fn on(self, device: Device) -> Block {
        let there = |tensor: Tensor| tensor.to_device(device);
        Block {
            from: there(self.from),
            to: there(self.to),
            padding: self.padding.map(|padding| Padding {
                padded: there(padding.padded),
                real: there(padding.real),
                lines: there(padding.lines),
            }),
            mask: there(self.mask),
            ..self
        }
    }

    /// Queries `[count · kv_heads, share · queries, width]`, keys and values
    /// `[count · kv_heads, keys, width]`, in f32 at least.
    fn gather(&self, heads: Heads, qkv: &Tensor) -> (Tensor, Tensor, Tensor) {
        let split = heads.query_width();
        let side = heads.keys * heads.width;
        let q = self.headed(heads, &qkv.narrow(1, 0, split).index_select(0, &self.from));
        let kv = qkv.narrow(1, split, 2 * side).index_select(0, &self.to);
        let keyed = |part: i64| {
            let lines = kv.narrow(1, part * side, side).to_kind(wide(kv.kind()));
            let heads_first = lines
                .view([self.count, self.keys, heads.keys, heads.width])
                .transpose(1, 2);
            heads_first.reshape([self.count * heads.keys, self.keys, heads.width])
        };
        (q, keyed(0), keyed(1))
    }

    /// The output's gradient in the shape of the queries, 0 at padding.
    fn gather_grad(&self, heads: Heads, grad: &Tensor) -> Tensor {
        let mut lines = grad.index_select(0, &self.from);
        if let Some(padding) = &self.padding {
            let _ = lines.index_fill_(0, &padding.padded, 0.0);
        }
        self.headed(heads, &lines)
    }

    fn probabilities(&self, heads: Heads, q: &Tensor, k: &Tensor) -> Tensor {
        let scores = match heads.cap {
            None => {
                let mask = self.mask.to_kind(q.kind());
                mask.baddbmm(q, &k.transpose(-2, -1), 1.0, heads.scale)
            }
            Some(cap) => self.bent(heads, cap, q, k) * cap + &self.mask,
        };
        scores.softmax(-1, q.kind())
    }

    /// tanh(x / cap) of the scaled products x.
    fn bent(&self, heads: Heads, cap: f64, q: &Tensor, k: &Tensor) -> Tensor {
        let mut products = q.bmm(&k.transpose(-2, -1));
        products.g_mul_scalar_(heads.scale / cap).tanh_()
    }

    /// `[count · queries, heads · width]` to `[count · kv_heads, share · queries, width]`, in f32.
    fn headed(&self, heads: Heads, lines: &Tensor) -> Tensor {
        lines
            .to_kind(wide(lines.kind()))
            .view([
                self.count,
                self.queries,
                heads.keys,
                heads.share,
                heads.width,
            ])
            .permute([0, 2, 3, 1, 4])
            .reshape([
                self.count * heads.keys,
                heads.share * self.queries,
                heads.width,
            ])
    }

    /// The inverse of `headed`.
    fn lines(&self, heads: Heads, headed: &Tensor) -> Tensor {
        headed
            .view([
                self.count,
                heads.keys,
                heads.share,
                self.queries,
                heads.width,
            ])
            .permute([0, 3, 1, 2, 4])
            .reshape([self.count * self.queries, heads.query_width()])
    }

    /// `[count · kv_heads, keys, width]` to `[count · keys, kv_heads · width]`.
    fn keyed(&self, heads: Heads, headed: &Tensor) -> Tensor {
        headed
            .view([self.count, heads.keys, self.keys, heads.width])
            .transpose(1, 2)
            .reshape([self.count * self.keys, heads.keys * heads.width])
    }

    /// Writes the real queries' lines to their places.
    fn scatter(&self, out: &mut Tensor, lines: &Tensor) {
        let _ = match &self.padding {
            None => out.index_copy_(0, &self.from, lines),
            Some(p) => out.index_copy_(0, &p.lines, &lines.index_select(0, &p.real)),
        };
    }
}
