//! Launches the tensor-core kernels of `fused.cu`: a fixed number per layer, however long the sequences are.
//!
//! A *branch* is a run of packed rows (tokens) of one sequence. It is a *root* if it begins the sequence; otherwise it
//! continues from its *parent*, as a response does from its prompt. Each branch is split into *chunks* of at most 64
//! tokens.
//!
//! The forward pass has four stages. `MIX` applies the convolution and normalises queries and keys. `TRIANGLES`
//! computes each chunk's triangular matrices (see `scan.rs`). A *scan* carries the state from chunk to chunk, parents
//! before children. `GATE` applies the gated norm.

use std::fmt;
use std::ops::Range;

use rlhf_checkpoint::delta::{Delta, OutputGate};
use tch::{Device, Kind, Tensor};

use super::chunk_table::{ChunkTable, EARLIER};
use super::{CHUNK, SequenceStates, UNIT_EPS, Weights};
use crate::KernelError;
use crate::cuda::sources::FUSED_DELTA as SOURCE;
use crate::cuda::{Floats, Kernel, Machine, Out, Real, Span, launch};
use crate::tree_attention::Branch;

const THREADS: usize = 128;
/// Heads of a thread block in the token-wise kernels, one for each warp.
const WARPS: usize = THREADS / 32;

const MIX: Kernel = SOURCE.kernel("delta_mix", THREADS as u32);
const MIX_BACKWARD: Kernel = SOURCE.kernel("delta_mix_backward", THREADS as u32);
const JOIN_EDGES: Kernel = SOURCE.kernel("delta_join_edges", THREADS as u32);
const KEEP_WINDOWS: Kernel = SOURCE.kernel("delta_keep_windows", THREADS as u32);
const TRIANGLES: Kernel = SOURCE.kernel("delta_triangles", THREADS as u32).with_shared(53_504);
const GATE: Kernel = SOURCE.kernel("delta_gate", THREADS as u32);
const GATE_BACKWARD: Kernel = SOURCE.kernel("delta_gate_backward", THREADS as u32);

/// The kernels for heads that are padded to `dim`.
struct HeadKernels {
    dim: usize,
    /// Thread blocks of a scan for each head.
    slices: usize,
    scan: Kernel,
    scan_backward: Kernel,
    gradients: Kernel,
}

const NARROW: HeadKernels = HeadKernels {
    dim: 32,
    slices: 1,
    scan: SOURCE.kernel("delta_scan_narrow", 64).with_shared(39_936),
    scan_backward: SOURCE.kernel("delta_scan_backward_narrow", 64).with_shared(39_936),
    gradients: SOURCE.kernel("delta_gradients_narrow", 256).with_shared(55_296),
};

const WIDE: HeadKernels = HeadKernels {
    dim: Delta::FUSED_DIM,
    slices: 2,
    scan: SOURCE.kernel("delta_scan_wide", 128).with_shared(80_896),
    scan_backward: SOURCE.kernel("delta_scan_backward_wide", 128).with_shared(80_896),
    gradients: SOURCE.kernel("delta_gradients_wide", 256).with_shared(101_376),
};

/// A packed batch as chunks, for activations in bf16 and a shape that [`Delta::fits_fused_kernels`].
pub(super) struct Fused {
    machine: Box<dyn Machine + Send + Sync>,
    shape: Delta,
    device: Device,
    kernels: &'static HeadKernels,
    table: ChunkTable,
}

/// `struct Layer` of `fused.cu`, which gives the shapes.
#[derive(Clone, Copy)]
#[repr(C)]
struct Arguments {
    tables: [u64; 4],
    weights: [Floats; 4],
    buffers: Buffers,
    /// The number of heads of earlier layers in a cached state.
    before: i64,
    first_branch: i64,
    roots: i64,
    sizes: [i64; 6],
    eps: [f32; 2],
    has_sigmoid_gate: i64,
}

/// The buffer addresses in [`Arguments`]; 0 for a buffer that a pass does not use.
#[derive(Clone, Copy, Default)]
#[repr(C)]
struct Buffers {
    projected: u64,
    d_projected: u64,
    out: u64,
    /// Q, K and V after the convolution.
    mixed: u64,
    triangles: u64,
    decays: u64,
    /// The heads' outputs before their norm.
    read: u64,
    /// U: the values that the tokens write to the state.
    written: u64,
    /// The gradient of β (V − e^γ K S).
    d_wanted: u64,
    states: u64,
    d_states: u64,
    /// The final states of parents or, in the backward pass, the gradients of the children's initial states.
    carried: u64,
    /// The table of each sequence's decoding state, in prefill.
    cached: u64,
    /// Each chunk's gradient of the rows before it that its convolution reads.
    d_earlier: u64,
    /// Each chunk's gradient of the convolution's weights.
    d_factors: u64,
    d_decays: u64,
    d_norm: u64,
}

impl fmt::Debug for Fused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Fused({:?}, {:?})", self.shape, self.table)
    }
}

impl Fused {
    pub(super) fn new(
        machine: Box<dyn Machine + Send + Sync>,
        shape: Delta,
        branches: &[Branch],
        device: Device,
    ) -> Result<Fused, KernelError> {
        if !shape.fits_fused_kernels() {
            return Err(KernelError::invalid(format!("the fused DeltaNet kernels do not support {shape:?}")));
        }

        let is_narrow = shape.key_dim.max(shape.value_dim) <= NARROW.dim;
        Ok(Fused {
            machine,
            shape,
            device,
            kernels: if is_narrow { &NARROW } else { &WIDE },
            table: ChunkTable::new(branches, device)?,
        })
    }

    /// The layer's output. With `cached`, the branches continue from a layer of these states and advance it.
    pub(super) fn forward(
        &self,
        projected: &Tensor,
        weights: &Weights<Tensor>,
        cached: Option<(&SequenceStates, usize)>,
    ) -> Result<Tensor, KernelError> {
        let shape = &self.shape;
        let table = &self.table;
        let mut args = self.arguments(projected, weights)?;
        if let Some((states, layer)) = cached {
            states.expect_fit(shape, layer, [table.roots(), table.children()])?;
            args.buffers.cached = states.addresses();
            args.before = (layer * shape.heads) as i64;
        }

        let _forward_buffers = self.run_recurrence(&mut args)?;
        if cached.is_some() {
            self.run(&KEEP_WINDOWS, [table.roots(), shape.heads], &args)?;
        }

        let out = self.alloc_bf16(&mut args.buffers.out, &[table.rows, shape.values()])?;
        self.run(&GATE, [table.chunks, shape.heads.div_ceil(WARPS)], &args)?;
        Ok(out)
    }

    /// The projection's gradient; those of the weights are added to `d_weights`.
    pub(super) fn backward(
        &self,
        projected: &Tensor,
        weights: &Weights<Tensor>,
        d_out: &Tensor,
        d_weights: &mut Weights<Tensor>,
    ) -> Result<Tensor, KernelError> {
        let shape = &self.shape;
        let table = &self.table;
        let kernels = self.kernels;
        let rows = table.rows;
        let chunks = table.chunks;
        let heads = shape.heads;
        let dim = kernels.dim;
        let mut args = self.arguments(projected, weights)?;
        args.buffers.out = self.activations(d_out, shape.values())?;

        // Recompute the forward pass. `args` holds only addresses, so the unused bindings keep the buffers alive.
        let _written = self.alloc_bf16(&mut args.buffers.written, &[rows, heads, dim])?;
        let _states = self.alloc_bf16(&mut args.buffers.states, &[chunks, heads, dim, dim])?;
        let _forward_buffers = self.run_recurrence(&mut args)?;

        let d_projected = self.alloc_bf16(&mut args.buffers.d_projected, &[rows, shape.width()])?;
        let d_norm = self.alloc_f32(&mut args.buffers.d_norm, &[chunks * heads, shape.value_dim])?;
        self.run(&GATE_BACKWARD, [chunks, heads.div_ceil(WARPS)], &args)?;

        let _d_wanted = self.alloc_bf16(&mut args.buffers.d_wanted, &[rows, heads, dim])?;
        let _d_states = self.alloc_bf16(&mut args.buffers.d_states, &[chunks, heads, dim, dim])?;
        let _carried = self.alloc_f32(&mut args.buffers.carried, &[table.children(), heads, dim, dim])?;
        self.scan(&kernels.scan_backward, table.depths.iter().rev(), args)?;
        let d_decays = self.alloc_f32(&mut args.buffers.d_decays, &[2 * chunks, 2, heads])?;
        self.run(&kernels.gradients, [chunks, heads], &args)?;

        let channels = shape.channels();
        let _d_earlier = self.alloc_f32(&mut args.buffers.d_earlier, &[chunks, EARLIER, channels])?;
        let d_taps = self.alloc_f32(&mut args.buffers.d_factors, &[chunks, channels, shape.taps])?;
        self.run(&MIX_BACKWARD, [chunks, self.mixed_heads().div_ceil(WARPS)], &args)?;
        self.run(&JOIN_EDGES, [table.edges, channels.div_ceil(THREADS)], &args)?;

        // The kernels wrote partial weight gradients per chunk. Sum them.
        let [d_taps, d_decays, d_norm] = [d_taps, d_decays, d_norm].map(|parts| parts.sum_dim_intlist(0, false, None));
        d_weights.taps += d_taps;
        d_weights.log_rate += d_decays.get(0);
        d_weights.bias += d_decays.get(1);
        d_weights.norm += d_norm;
        Ok(d_projected)
    }

    /// Computes the heads' outputs before their norm. Returns the buffers that it adds to the arguments.
    fn run_recurrence(&self, args: &mut Arguments) -> Result<[Tensor; 4], KernelError> {
        let table = &self.table;
        let heads = self.shape.heads;
        let dim = self.kernels.dim;
        let rows = table.rows;
        let chunks = table.chunks;
        let buffers = [
            self.alloc_bf16(&mut args.buffers.mixed, &[rows, self.mixed_heads(), dim])?,
            self.alloc_bf16(&mut args.buffers.triangles, &[rows, heads, 2, CHUNK])?,
            self.alloc_f32(&mut args.buffers.decays, &[chunks, heads, 4, CHUNK])?,
            self.alloc_bf16(&mut args.buffers.read, &[rows, heads, dim])?,
        ];
        let _carried = self.alloc_f32(&mut args.buffers.carried, &[table.parents, heads, dim, dim])?;

        self.run(&MIX, [chunks, self.mixed_heads().div_ceil(WARPS)], args)?;
        self.run(&TRIANGLES, [chunks, heads], args)?;
        self.scan(&self.kernels.scan, table.depths.iter(), *args)?;
        args.buffers.carried = 0;
        Ok(buffers)
    }

    /// Launches a scan for each depth of branches.
    fn scan<'d>(
        &self,
        kernel: &Kernel,
        depths: impl Iterator<Item = &'d Range<usize>>,
        mut args: Arguments,
    ) -> Result<(), KernelError> {
        for depth in depths {
            args.first_branch = depth.start as i64;
            let blocks = depth.len() * self.shape.heads * self.kernels.slices;
            self.run(kernel, [blocks, 1], &args)?;
        }
        Ok(())
    }

    fn run(&self, kernel: &Kernel, [x, y]: [usize; 2], args: &Arguments) -> Result<(), KernelError> {
        // SAFETY: the struct mirrors the kernels'. The buffers that a kernel reads are live, and are sized by the table and the
        // shape, as the grids are.
        unsafe { launch(&self.machine, kernel, [x, y, 1], args) }
    }

    fn arguments(&self, projected: &Tensor, weights: &Weights<Tensor>) -> Result<Arguments, KernelError> {
        let shape = &self.shape;
        let sizes = [shape.key_heads, shape.heads, shape.key_dim, shape.value_dim, shape.taps, self.kernels.dim];
        Ok(Arguments {
            tables: self.table.addresses(),
            weights: weights.floats(shape)?,
            buffers: Buffers { projected: self.activations(projected, shape.width())?, ..Buffers::default() },
            before: 0,
            first_branch: 0,
            roots: self.table.roots() as i64,
            sizes: sizes.map(|n| n as i64),
            eps: [UNIT_EPS as f32, shape.eps as f32],
            has_sigmoid_gate: (shape.output_gate == OutputGate::Sigmoid).into(),
        })
    }

    /// The address of `[rows, width]` in bf16.
    fn activations(&self, tensor: &Tensor, width: usize) -> Result<u64, KernelError> {
        let span = Span::<Real>::of(tensor)?;
        span.expect_len(self.table.rows * width, "activations of a gated delta layer")?;
        match span.kind() {
            Kind::BFloat16 => Ok(span.start()),
            kind => Err(KernelError::invalid(format!("expected activations in bf16, found {kind:?}"))),
        }
    }

    /// The heads of Q, K and V together.
    fn mixed_heads(&self) -> usize {
        2 * self.shape.key_heads + self.shape.heads
    }

    fn alloc_bf16(&self, address: &mut u64, size: &[usize]) -> Result<Tensor, KernelError> {
        self.buffer(address, size, Kind::BFloat16)
    }

    fn alloc_f32(&self, address: &mut u64, size: &[usize]) -> Result<Tensor, KernelError> {
        self.buffer(address, size, Kind::Float)
    }

    /// An uninitialised tensor, whose address goes to `address`.
    fn buffer(&self, address: &mut u64, size: &[usize], kind: Kind) -> Result<Tensor, KernelError> {
        let size: Vec<i64> = size.iter().map(|n| *n as i64).collect();
        let mut tensor = Tensor::empty(size, (kind, self.device));
        *address = Out::<Real>::of(&mut tensor)?.start();
        Ok(tensor)
    }
}
