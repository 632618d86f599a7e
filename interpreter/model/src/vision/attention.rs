//! Unmasked attention among the patches of an image, or within each of its windows.
//!
//! A GPU never calls `scaled_dot_product_attention`: libtorch may give that to cuDNN, which builds a plan for every new length.

use rlhf_kernels::flash::{self, efficient};
use tch::{Device, Kind, Tensor};

use crate::ops::{expect_kernel, wide};

/// Scores that the fallback on a GPU holds at a time.
const MAX_SCORES: i64 = 1 << 24;

/// The attention of one image, for all blocks with the same windows.
pub struct TowerAttention {
    /// The indices of the patches, window after window; `None` if the image is one window.
    order: Option<Tensor>,
    lengths: Vec<i64>,
    kernel: TowerKernel,
}

enum TowerKernel {
    Flash(flash::Sequences),
    Efficient(efficient::Sequences),
    /// One batch of libtorch ops for each length.
    Batched,
}

impl TowerAttention {
    /// `windows` has the patches of each window, and `dim` is the size of a head.
    pub fn new(mut windows: Vec<Vec<i64>>, dim: usize, kind: Kind, device: Device) -> TowerAttention {
        windows.sort_by_key(Vec::len);
        let order = (windows.len() > 1).then(|| Tensor::from_slice(&windows.concat()).to_device(device));
        let lengths = Vec::from_iter(windows.iter().map(|patches| patches.len() as i64));

        let queries_and_keys = Vec::from_iter(lengths.iter().map(|length| (*length, *length)));
        let scale = (dim as f64).sqrt().recip();
        let kernel = if flash::serves(device, kind, dim) {
            TowerKernel::Flash(flash::Sequences::unmasked(&queries_and_keys, scale, device))
        } else if efficient::serves(device, kind, dim) {
            TowerKernel::Efficient(efficient::Sequences::unmasked(&queries_and_keys, scale, device))
        } else {
            TowerKernel::Batched
        };
        TowerAttention { order, lengths, kernel }
    }

    /// The output `[patches, heads · dim]` of queries, keys and values, each `[patches, heads, dim]`.
    pub fn forward(&self, mut qkv: [Tensor; 3]) -> Tensor {
        if let Some(order) = &self.order {
            qkv = qkv.map(|part| part.index_select(0, order));
        }

        let out = match &self.kernel {
            TowerKernel::Flash(sequences) => expect_kernel(sequences.forward(&qkv[0], &qkv[1], &qkv[2])).out,
            TowerKernel::Efficient(sequences) => expect_kernel(sequences.forward(&qkv)).out(),
            TowerKernel::Batched => self.batched(&qkv),
        };
        let out = out.flatten(1, 2).to_kind(qkv[0].kind());

        match &self.order {
            Some(order) => out.empty_like().index_copy_(0, order, &out),
            None => out,
        }
    }

    fn batched(&self, qkv: &[Tensor; 3]) -> Tensor {
        let mut outputs = vec![];
        let mut start = 0;
        for equal_lengths in self.lengths.chunk_by(i64::eq) {
            let patches = equal_lengths.iter().sum();
            let [q, k, v] = qkv.each_ref().map(|part| {
                part.narrow(0, start, patches)
                    .unflatten(0, [-1, equal_lengths[0]])
                    .to_kind(wide(part.kind()))
                    .transpose(1, 2)
            });
            outputs.push(attend(&q, &k, &v).transpose(1, 2).flatten(0, 1));
            start += patches;
        }
        Tensor::cat(&outputs, 0)
    }
}

/// Attention in bounded memory. All tensors are `[windows, heads, patches, dim]`.
fn attend(q: &Tensor, k: &Tensor, v: &Tensor) -> Tensor {
    if q.device() == Device::Cpu {
        return Tensor::scaled_dot_product_attention(q, k, v, None::<Tensor>, 0.0, false, None, false);
    }

    let dim = q.size()[3];
    let scores_per_query = k.numel() as i64 / dim;
    let scaled_keys = k.transpose(2, 3) / (dim as f64).sqrt();
    let blocks = q.split((MAX_SCORES / scores_per_query).max(1), 2);
    Tensor::cat(&Vec::from_iter(blocks.iter().map(|block| block.matmul(&scaled_keys).softmax(-1, None).matmul(v))), 2)
}
