//! Sizes the KV cache, chooses the backend (uncached, CPU or CUDA), and runs the scheduler on it.

use rlhf_plan::kv_cache::{self, CacheSize, LayerGroups};
use tch::Device;

use super::backend::Backend;
use super::cpu::CpuBackend;
use super::cuda::{CudaBackend, Turns};
use super::scheduler::{GenerationContext, PromptLifetime, Scheduler};
use super::uncached::Uncached;
use super::{Environment, Generated, GenerationProgress, GenerationRequest, NewToken, TokenizerInfo};
use crate::fault::{Result, guarded};
use crate::parallel::vote;
use crate::sizes::SIZES;
use crate::{Dtype, Model};

/// A backend with the sizes of its KV cache.
pub(super) struct Decoder<'m> {
    pub backend: Box<dyn Backend + 'm>,
    model: &'m Model,
    groups: LayerGroups,
    cache: CacheSize,
    prompt_lifetime: PromptLifetime,
}

impl<'m> Decoder<'m> {
    /// A decoder with the sampling rule, the batch size and the KV cache that `request` needs.
    pub(super) fn new(
        model: &'m Model,
        request: &GenerationRequest,
        turns: Turns,
        prompt_lifetime: PromptLifetime,
    ) -> Result<Self> {
        // The cached decoders need all layers of the stage in memory, in f32 or bf16.
        let on_gpu = model.device() != Device::Cpu;
        let has_decoder =
            if on_gpu { model.has_cuda_decoder() } else { rlhf_kernels::FastPath::CpuDecode.is_enabled() };
        let is_uncached = model.dtype() == Dtype::F64 || model.is_sharded() || !has_decoder;

        let max_tokens = request.sampling.max_tokens;
        let page = SIZES.page.unwrap_or(if on_gpu { kv_cache::gpu_page(max_tokens) } else { kv_cache::SMALLEST_PAGE });
        let size_limit = (SIZES.cached_sequences * (request.longest_prompt() + max_tokens + 1) as f64) as usize;
        let groups = model.layer_groups(page);
        let required_capacity = request.required_capacity(&groups);
        // A layer caches keys and values, or under MLA only latents.
        let tensors_per_layer = if model.attention_ops().any(|op| op.latent.is_some()) { 1 } else { 2 };
        let cache_tensors = groups.size * tensors_per_layer;
        let capacity = request.cache.tokens.min(size_limit);
        let tokens = capacity.min(match turns {
            Turns::One => required_capacity,
            // Replies can have any length, so the cache may have to grow. Growing copies one tensor at a time, so this
            // leaves space for one more tensor.
            Turns::Several if on_gpu => required_capacity.max(capacity - capacity / (cache_tensors + 1)),
            Turns::Several => usize::MAX,
        });

        let cache = CacheSize { tokens, ..request.cache };
        let request = &GenerationRequest { cache, ..*request };
        let with_backend = |backend: Box<dyn Backend + 'm>| Decoder { backend, model, groups, cache, prompt_lifetime };
        if is_uncached {
            return Ok(with_backend(Box::new(Uncached::new(model, request))));
        }
        if !on_gpu {
            return Ok(with_backend(Box::new(CpuBackend::new(model, request)?)));
        }

        // If the KV cache does not fit on the GPU, it is allocated again with half of the size.
        let initial_tokens = tokens.min(required_capacity);
        let allocated = match guarded(|| CudaBackend::new(model, request, page, turns)) {
            Err(fault) if initial_tokens > page && fault.is_out_of_memory() => None,
            other => Some(other?),
        };

        // All ranks of a replica schedule by the same capacity.
        let allocated = vote::if_all_have(&*model.groups.tensor, allocated)?;
        let Some(backend) = vote::if_all_have(&*model.groups.stages, allocated)? else {
            let cache = CacheSize { tokens: initial_tokens / 2, ..request.cache };
            eprintln!("the KV cache cannot be allocated; trying {} tokens", cache.tokens);
            return Decoder::new(model, &GenerationRequest { cache, ..*request }, turns, prompt_lifetime);
        };
        Ok(with_backend(Box::new(backend)))
    }

    /// Samples a request with the sampling rule and the batch size of the one that the decoder was made for.
    pub(super) fn run(
        &mut self,
        tokenizer: TokenizerInfo,
        request: &GenerationRequest,
        environment: Option<&mut dyn Environment>,
        poll: &mut dyn FnMut(GenerationProgress) -> bool,
        on_token: &dyn Fn(NewToken),
    ) -> Result<Generated> {
        let call = GenerationContext {
            model: self.model,
            request: &GenerationRequest { cache: self.cache, ..*request },
            groups: self.groups,
            prompt_lifetime: self.prompt_lifetime,
            tokenizer,
            banned_early: &[tokenizer.eos, tokenizer.padding_ids].concat(),
            on_token,
        };
        Scheduler::new(call, &mut *self.backend, environment).run(poll)
    }
}
