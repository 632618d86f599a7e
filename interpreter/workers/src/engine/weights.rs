//! The routes that change a server's weights: checkpoints and adapters from a folder, and vLLM's side of an NCCL broadcast.

use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use rlhf_base::Result;
use rlhf_graph::EngineKind;
use serde_json::{Value as Json, json};

use super::Server;
use crate::failure::Failure;

/// The prefix of the labels and adapter names that rlhf assigns.
pub const LABEL_PREFIX: &str = "rlhf-";

/// The names under which a server has a version of a model.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WeightVersion {
    /// The label of its full weights, which every response carries.
    pub label: String,
    /// The adapter on top of them, which every request names.
    pub adapter: Option<String>,
}

/// A tensor of a broadcast.
#[derive(Clone, Debug)]
pub struct TensorInfo {
    pub name: String,
    /// PyTorch's name of the dtype.
    pub dtype: &'static str,
    pub shape: Vec<i64>,
}

impl Server {
    /// The label of the server's full weights.
    pub fn label(&self) -> Result<String> {
        self.request(|| self.read_label())
    }

    /// Makes the server load the checkpoint in `folder` and flush its prefix cache.
    pub fn load(&self, folder: &Path, label: &str) -> Result<()> {
        let path = folder.to_string_lossy();
        // All steps are retried together: a server that restarts between two must not get the label alone.
        let loaded = self.retried(|| match self.kind {
            EngineKind::Vllm => self.paused(|| {
                self.command(
                    "/collective_rpc",
                    json!({ "method": "reload_weights", "kwargs": { "weights_path": path } }),
                )?;
                self.command("/update_weight_version", json!({ "new_version": label }))
            }),
            EngineKind::Sglang => {
                self.command("/update_weights_from_disk", json!({ "model_path": path, "weight_version": label }))
            }
        });

        loaded.map_err(|failure| match failure.status {
            Some(400 | 500) => self.error(
                format!("the engine cannot load the folder `{path}`: {}", failure.what),
                "it must see the run's directory under the same path, and have been started with a model of this shape",
            ),
            _ => self.refusal(failure),
        })
    }

    /// Unloads all adapters that rlhf has loaded, in this run or an earlier one, and loads the adapter in `folder`.
    ///
    /// Returns `Ok(Err(_))` if the server rejects the adapter, as one without LoRA support does, and `Err(_)` for any
    /// other failure.
    pub fn load_adapter(&self, folder: &Path, name: &str) -> Result<Result<()>> {
        let (load, unload) = match self.kind {
            EngineKind::Vllm => ("/v1/load_lora_adapter", "/v1/unload_lora_adapter"),
            EngineKind::Sglang => ("/load_lora_adapter", "/unload_lora_adapter"),
        };

        let loaded = self.retried(|| {
            let models = self.get("/v1/models")?;
            let adapters = models["data"].as_array().into_iter().flatten().filter(|model| model["parent"].is_string());
            for old in adapters.filter_map(|model| model["id"].as_str()).filter(|id| id.starts_with(LABEL_PREFIX)) {
                self.command(unload, json!({ "lora_name": old }))?;
            }
            self.command(load, json!({ "lora_name": name, "lora_path": folder.to_string_lossy() }))
        });

        match loaded {
            Ok(()) => Ok(Ok(())),
            Err(failure) if matches!(failure.status, Some(400 | 404 | 500 | 501)) => Ok(Err(self.error(
                format!("the engine does not load the adapter: {}", failure.what),
                "`rlhf check` prints the command that starts a server with adapters",
            ))),
            Err(failure) => Err(self.refusal(failure)),
        }
    }

    /// The number of the server's GPU workers.
    pub fn world_size(&self) -> Result<usize> {
        let size = self.request(|| self.get("/get_world_size"))?["world_size"].as_u64();
        let size = size.and_then(|size| u16::try_from(size).ok()).filter(|size| *size > 0);
        size.map(usize::from).ok_or_else(|| self.fault("does not say how many workers it has", "check its log"))
    }

    /// Makes the workers join the NCCL communicator `id` of `size` ranks, from rank `first` on. Returns when all ranks have joined.
    pub fn join_broadcast(&self, id: &[u8], first: usize, size: usize) -> Result<()> {
        let info = json!({ "nccl_unique_id_b64": BASE64_STANDARD.encode(id), "rank_offset": first, "world_size": size, "packed": false });
        self.command("/init_weight_transfer_engine", json!({ "init_info": info })).map_err(|failure| {
            self.error(
                format!("the engine cannot receive weights by NCCL: {}", failure.what),
                "start it with `--weight-transfer-config`, as `rlhf check` prints, on GPUs that the run does not use",
            )
        })
    }

    /// Makes the workers receive these tensors from rank 0, in order. Returns when they have. A collective cannot be retried.
    pub fn receive_broadcast(&self, tensors: &[TensorInfo], label: &str) -> Result<()> {
        let column = |field: fn(&TensorInfo) -> Json| Json::from_iter(tensors.iter().map(field));
        let info = json!({
            "names": column(|tensor| json!(tensor.name)),
            "dtype_names": column(|tensor| json!(tensor.dtype)),
            "shapes": column(|tensor| json!(tensor.shape)),
        });

        let received = self.paused(|| {
            self.command("/start_weight_update", json!({}))?;
            self.command("/update_weights", json!({ "update_info": info }))?;
            self.command("/finish_weight_update", json!({ "weight_version": label }))
        });
        received.map_err(|failure| self.refusal(failure))
    }

    pub(super) fn read_label(&self) -> std::result::Result<String, Failure> {
        let info = self.get(match self.kind {
            EngineKind::Vllm => "/weight_info",
            EngineKind::Sglang => "/model_info",
        })?;
        Ok(info["weight_version"].as_str().unwrap_or_default().into())
    }

    /// Runs `change` while vLLM is paused, which also flushes its prefix cache.
    fn paused(&self, change: impl FnOnce() -> std::result::Result<(), Failure>) -> std::result::Result<(), Failure> {
        self.command("/pause", json!({}))?;
        // Resume even if the change has failed.
        change().and(self.command("/resume", json!({})))
    }
}
