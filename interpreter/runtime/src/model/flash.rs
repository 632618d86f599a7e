//! Tree attention by FlashAttention: every branch is a sequence of queries, whose keys are those before it, then its own.

use rlhf_kernels::flash::{self, Sequences};
use rlhf_kernels::tree_attention::Branch;
use tch::{Device, Kind, Tensor};

use super::config::Config;
use super::ops::ended;

/// The attention of one packed batch on a GPU.
#[derive(Debug)]
pub(super) struct Flash {
    sequences: Sequences,
    /// Packed lines of the keys of all sequences.
    keys: Tensor,
    heads: i64,
    kv_heads: i64,
    width: i64,
}

impl Flash {
    /// Plans the attention of these branches in layers with this window. In the packed order queries already lie sequence
    /// after sequence.
    pub(super) fn new(
        config: &Config,
        window: Option<usize>,
        branches: &[Branch],
        device: Device,
    ) -> Flash {
        let (mut lengths, mut keys) = (vec![], vec![]);
        for branch in branches {
            let own = branch.lines.len() as i64;
            lengths.push((own, branch.position() as i64 + own));
            keys.extend(branch.seen().map(|line| line as i64));
        }
        Flash {
            sequences: Sequences::new(&lengths, config.query_scale, window, device),
            keys: Tensor::from_slice(&keys).to_device(device),
            heads: config.heads as i64,
            kv_heads: config.kv_heads as i64,
            width: config.head_dim as i64,
        }
    }

    /// See [`super::attention::Attention::forward_kept`].
    pub(super) fn forward(&self, qkv: &Tensor) -> (Tensor, flash::Kept) {
        let [q, k, v] = self.parts(qkv);
        let kept = ended(self.sequences.forward(&q, &k, &v));
        (kept.out.reshape([qkv.size()[0], -1]), kept)
    }

    /// Gradient with respect to `qkv`, given that of the output.
    pub(super) fn backward(&self, qkv: &Tensor, kept: &flash::Kept, grad: &Tensor) -> Tensor {
        let [q, k, v] = self.parts(qkv);
        let grad = grad.reshape(q.size().as_slice());
        let [d_q, d_k, d_v] = self.sequences.backward(&grad, [&q, &k, &v], kept);
        let d_qkv = Tensor::zeros_like(qkv);
        let queries = self.heads * self.width;
        d_qkv
            .narrow(1, 0, queries)
            .copy_(&d_q.reshape([-1, queries]));
        let lines = |t: Tensor| t.reshape([-1, self.kv_heads * self.width]);
        let pair = Tensor::cat(&[lines(d_k), lines(d_v)], 1);
        let mut d_kv = d_qkv.narrow(1, queries, pair.size()[1]);
        // Hundreds of branches may add to one line, which bf16 would not sum.
        d_kv.copy_(&d_kv.to_kind(Kind::Float).index_add_(
            0,
            &self.keys,
            &pair.to_kind(Kind::Float),
        ));
        d_qkv
    }

    /// Queries, keys and values, `[lines, heads, width]`.
    fn parts(&self, qkv: &Tensor) -> [Tensor; 3] {
        let queries = self.heads * self.width;
        let own = self.kv_heads * self.width;
        let headed = |t: Tensor, heads| t.view([-1, heads, self.width]);
        let q = qkv.narrow(1, 0, queries).contiguous();
        let kv = qkv.narrow(1, queries, 2 * own).index_select(0, &self.keys);
        let keyed = |part| headed(kv.narrow(1, part * own, own).contiguous(), self.kv_heads);
        [headed(q, self.heads), keyed(0), keyed(1)]
    }
}
