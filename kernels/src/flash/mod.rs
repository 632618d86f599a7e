//! FlashAttention 2 (Dao, 2023, arXiv:2307.08691) from libtorch: variable-length (varlen) attention on a GPU.
//!
//! Sequences are packed without padding. The causal mask is aligned to the bottom right, so a sequence may have more keys than
//! queries, as a response that continues a prompt does. Queries, keys and values may be strided views of one tensor.

pub mod efficient;

use std::ffi::{CStr, c_char, c_int};
use std::ops::Range;
use std::ptr::null_mut;

use tch::{Device, Kind, Tensor};
use torch_sys::C_tensor;

use crate::{FastPath, KernelError, cuda};

unsafe extern "C" {
    fn rlhf_kernels_flash_forward(
        tensors: *const *const C_tensor,
        longest_query: i64,
        longest_key: i64,
        scale: f64,
        is_causal: bool,
        window: i64,
        out: *mut *mut C_tensor,
        message: *mut c_char,
        capacity: usize,
    ) -> c_int;
}

/// Varlen metadata: cumulative sequence lengths (`cu_seqlens`), longest lengths, softmax scale and mask.
#[derive(Debug)]
pub struct Sequences {
    queries: Tensor,
    keys: Tensor,
    longest: [i64; 2],
    scale: f64,
    is_causal: bool,
    window: Option<usize>,
}

/// The forward pass's output, log-sum-exp and RNG state, saved for backward.
#[derive(Debug)]
pub struct Saved {
    /// The output, `[queries, heads, dim]`.
    pub out: Tensor,
    /// `[heads, queries]`; +∞ for a query without keys.
    lse: Tensor,
    state: [Tensor; 2],
}

/// Whether FlashAttention supports this device, dtype and head size. It needs an NVIDIA GPU from Ampere on.
pub fn serves(device: Device, kind: Kind, dim: usize) -> bool {
    matches!(kind, Kind::BFloat16 | Kind::Half)
        && dim <= 256
        && dim.is_multiple_of(8)
        && FastPath::FlashAttention.is_enabled()
        && cuda::is_ampere_or_later(device)
}

impl Saved {
    /// The log-sum-exp of each head's scores, f32 `[queries, heads]`.
    pub fn lse(&self) -> Tensor {
        self.lse.tr()
    }

    /// Concatenates the results of one or more calls along their queries.
    pub fn concat(mut parts: Vec<Saved>) -> Saved {
        if parts.len() > 1 {
            let out = Tensor::cat(&Vec::from_iter(parts.iter().map(|part| &part.out)), 0);
            let lse = Tensor::cat(&Vec::from_iter(parts.iter().map(|part| &part.lse)), 1);
            (parts[0].out, parts[0].lse) = (out, lse);
        }
        parts.swap_remove(0)
    }

    /// A view of some queries.
    pub fn rows(&self, rows: &Range<i64>) -> Saved {
        Saved {
            out: self.out.slice(0, rows.start, rows.end, 1),
            lse: self.lse.slice(1, rows.start, rows.end, 1),
            state: self.state.each_ref().map(Tensor::shallow_clone),
        }
    }

    /// Merges in the attention of the same queries over further keys, in place: the result is that of one softmax over all.
    ///
    /// Given the merged result, [`Sequences::backward`] of each call returns that call's part of the gradients.
    pub fn merge(&mut self, other: &Saved) {
        // FlashAttention reports +∞ for a query without keys, whose weight must be 0.
        let no_keys = f64::NEG_INFINITY;
        let lse = other.lse.nan_to_num(f64::NAN, no_keys, no_keys);
        let other_weight = (&lse - &self.lse).sigmoid_().to_kind(self.out.kind());
        let _ = self.out.lerp_tensor_(&other.out, &other_weight.tr().unsqueeze(-1));
        let _ = self.lse.logaddexp_out(&self.lse, &lse);
    }
}

impl Sequences {
    /// Causal sequences, at least one, with these query and key lengths. Scores are multiplied by `scale`; a query attends to at
    /// most `window` keys, its own included.
    pub fn new(lengths: &[(i64, i64)], scale: f64, window: Option<usize>, device: Device) -> Self {
        let starts = |length_of: fn(&(i64, i64)) -> i64| {
            let mut end = 0;
            let ends = lengths.iter().map(|pair| {
                end += length_of(pair);
                end as i32
            });
            let starts: Vec<i32> = std::iter::once(0).chain(ends).collect();
            Tensor::from_slice(&starts).to_device(device)
        };
        let longest = |length_of: fn(&(i64, i64)) -> i64| lengths.iter().map(length_of).max().unwrap_or(0);

        Sequences {
            queries: starts(|pair| pair.0),
            keys: starts(|pair| pair.1),
            longest: [longest(|pair| pair.0), longest(|pair| pair.1)],
            scale,
            is_causal: true,
            window,
        }
    }

    /// Sequences whose queries attend to all their keys. A sequence may have no keys.
    pub fn unmasked(lengths: &[(i64, i64)], scale: f64, device: Device) -> Self {
        Sequences { is_causal: false, ..Sequences::new(lengths, scale, None, device) }
    }

    /// `softmax(q kᵀ · scale) v`: `q` is `[queries, heads, dim]`, `k` and `v` are `[keys, kv_heads, dim]`.
    pub fn forward(&self, q: &Tensor, k: &Tensor, v: &Tensor) -> Result<Saved, KernelError> {
        let tensors = [q, k, v, &self.queries, &self.keys].map(|tensor| tensor.as_ptr());
        let [queries, keys] = self.longest;
        let window = self.window.map_or(0, |window| window as i64);

        // SAFETY: five live tensors go in, and the bridge fills the buffers as `call_bridge` requires.
        let saved = unsafe {
            call_bridge(|out, message, capacity| {
                rlhf_kernels_flash_forward(
                    tensors.as_ptr(),
                    queries,
                    keys,
                    self.scale,
                    self.is_causal,
                    window,
                    out,
                    message,
                    capacity,
                )
            })
        };
        saved.map_err(|error| error.context("FlashAttention"))
    }

    /// The gradients of queries, keys and values, given the output's gradient `grad`.
    ///
    /// `d_lse`, `[queries, heads]`, is the gradient of [`Saved::lse`]. Where a head's `grad` is 0, it must be 0 too.
    ///
    /// Before libtorch 2.16, FlashAttention has no argument for `d_lse`. It computes the scores' gradient as `dS = P ∘ (dP − D)`, where P are
    /// the probabilities and `D = grad · out`, and including `d_lse` means subtracting it from D. Since the kernel
    /// reads `out` only for D, it is given an output that is shifted along `grad` by just that much.
    pub fn backward(
        &self,
        grad: &Tensor,
        d_lse: Option<&Tensor>,
        [q, k, v]: [&Tensor; 3],
        saved: &Saved,
    ) -> [Tensor; 3] {
        let window = self.window.map(|window| window as i64 - 1);
        let (d_q, d_k, d_v) = Tensor::internal_flash_attention_backward(
            grad,
            q,
            k,
            v,
            &shifted_output(&saved.out, grad, d_lse),
            // The kernel ignores the strides of the log-sum-exp.
            &saved.lse.contiguous(),
            &self.queries,
            &self.keys,
            self.longest[0],
            self.longest[1],
            0.0,
            self.is_causal,
            &saved.state[0],
            &saved.state[1],
            self.scale,
            window,
            window.map(|_| 0),
            None::<Tensor>,
        );
        [d_q, d_k, d_v]
    }
}

/// The output that makes a backward op account for the gradient of the log-sum-exp: see [`Sequences::backward`].
fn shifted_output(out: &Tensor, grad: &Tensor, d_lse: Option<&Tensor>) -> Tensor {
    let Some(d_lse) = d_lse else {
        return out.shallow_clone();
    };
    let grad = grad.to_kind(Kind::Float);
    let squares = grad.square().sum_dim_intlist(-1, false, Kind::Float).clamp_min(1e-36);
    (out - grad * (d_lse / squares).unsqueeze(-1)).to_kind(out.kind())
}

/// Calls a forward op of `bridge.cpp` with buffers for its results and for its message.
///
/// # Safety
///
/// `forward` writes four new tensors and returns 0, or else a message that is shorter than its buffer.
unsafe fn call_bridge(
    forward: impl FnOnce(*mut *mut C_tensor, *mut c_char, usize) -> c_int,
) -> Result<Saved, KernelError> {
    let mut out = [null_mut::<C_tensor>(); 4];
    let mut message = [0 as c_char; 512];
    if forward(out.as_mut_ptr(), message.as_mut_ptr(), message.len()) != 0 {
        // SAFETY: the buffer was zeroed, so the message is NUL-terminated.
        return Err(KernelError::backend(unsafe { CStr::from_ptr(message.as_ptr()) }.to_string_lossy()));
    }

    // SAFETY: each is a new tensor that nothing else owns.
    let [out, lse, first, second] = out.map(|tensor| unsafe { Tensor::from_ptr(tensor) });
    Ok(Saved { out, lse, state: [first, second] })
}
