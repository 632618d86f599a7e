//! The shell commands that start a program's inference servers.

use std::path::{Path, PathBuf};

use rlhf_checkpoint::Config;
use rlhf_lang::graph::{Dtype, EngineKind, Graph, Transfer};
use rlhf_plan::estimate::work;
use rlhf_plan::weight_sync::{changes_tables, servers_read_adapters};
use url::Url;

use crate::Result;
use crate::hardware::gpus;
use crate::launch::nccl::{self, VLLM_NCCL};
use crate::launch::{Libtorch, Target, supported_releases};
use crate::shell::quoted;

/// Values that vLLM's `--max-lora-rank` takes.
const LORA_RANKS: [usize; 7] = [8, 16, 32, 64, 128, 256, 512];

/// The default of vLLM's `--max-logprobs`.
const VLLM_LOGPROBS: usize = 20;

/// The command that starts one server. Keys appear as references to environment variables.
#[derive(Clone, Debug)]
pub struct ServerCommand {
    /// The command without its address.
    command: String,
    /// The host and the port of its URL.
    host: String,
    pub port: u16,
    /// Whether the server needs the ranks' NCCL, which is not on this machine yet.
    lacks_nccl: bool,
}

impl ServerCommand {
    /// One for each server that the program names. `dtype` is that of models that declare none; by default bf16, as on GPUs.
    ///
    /// Fails if a server is to receive weights through an NCCL that it cannot load.
    pub fn all(graph: &Graph, folder: &Path, dtype: Option<Dtype>) -> Result<Vec<ServerCommand>> {
        let nccl = nccl::shared_with_vllm(graph, libraries_of_ranks)?;
        let mut servers: Vec<ServerCommand> = vec![];
        let samplers = graph.engines().flat_map(|(.., engine)| engine.urls());
        let samplers = samplers.filter_map(|url| ServerCommand::of(&url, graph, folder, dtype, nccl.as_deref()));
        let served = graph.served_calls().flat_map(|(_, call)| call.model.engine.urls());
        for server in samplers.chain(served.filter_map(|url| ServerCommand::of_served(&url, graph, folder, dtype))) {
            if !servers.iter().any(|known| known.host == server.host && known.port == server.port) {
                servers.push(server);
            }
        }
        Ok(servers)
    }

    /// The command for the server's own URL. It listens on loopback only, if that is the URL's host.
    pub fn line(&self) -> String {
        let host = match &*self.host {
            "localhost" => "127.0.0.1",
            "[::1]" => "::1",
            host if host.starts_with("127.") => host,
            _ => "0.0.0.0",
        };
        let line = self.listening_at(host, self.port);
        if self.lacks_nccl {
            return format!(
                "{line} # needs the same NCCL as the run, {VLLM_NCCL} or newer: set VLLM_NCCL_SO_PATH to its libnccl.so.2"
            );
        }
        line
    }

    /// The command for another address.
    pub fn listening_at(&self, host: &str, port: u16) -> String {
        format!("{} --host {} --port {port}", self.command, quoted(host))
    }

    /// Builds the command for the server at `url`, with the flags that any of its calls needs.
    fn of(
        url: &String,
        graph: &Graph,
        folder: &Path,
        dtype: Option<Dtype>,
        nccl: Option<&Path>,
    ) -> Option<ServerCommand> {
        let calls = || graph.engines().filter(|(.., engine)| engine.urls().contains(url));
        let (_, model, engine) = calls().next()?;
        let checkpoint = graph.head(model).checkpoint()?;

        let config = rlhf_hub::local_config(checkpoint, folder).and_then(|dir| Config::load(&dir).ok());
        // With transfer by disk, a server can load a LoRA adapter in place of whole weights. It must then be started
        // with a supported LoRA rank that is at least that of its largest adapter.
        let adapter_calls = calls().filter(|(.., engine)| {
            engine.transfer == Transfer::Disk && config.as_ref().is_none_or(servers_read_adapters)
        });
        let models =
            adapter_calls.flat_map(|(id, model, _)| graph.dag.node(id).kind.other_models().into_iter().chain([model]));
        let lora_rank = models
            .filter_map(|model| graph.lora(model))
            .filter(|lora| !changes_tables(lora))
            .map(|lora| lora.rank)
            .max();
        let lora_rank =
            lora_rank.and_then(|lora_rank| LORA_RANKS.into_iter().find(|supported| lora_rank <= *supported));

        let uses_nccl = calls().any(|(.., engine)| engine.transfer == Transfer::Nccl);
        let nccl = nccl.filter(|_| uses_nccl);

        let (name, revision) = rlhf_hub::portable_name(checkpoint, folder);
        let name = quoted(&name);
        let mut words: Vec<String> = vec![];
        match engine.kind {
            EngineKind::Vllm => {
                words.extend(engine.token.iter().map(|key| format!("VLLM_API_KEY=\"${key}\"")));
                words.extend(nccl.iter().map(|path| format!("VLLM_NCCL_SO_PATH={}", quoted(&path.to_string_lossy()))));
                if lora_rank.is_some() {
                    words.push("VLLM_ALLOW_RUNTIME_LORA_UPDATING=1".into());
                }
                words.push(format!(
                    "VLLM_SERVER_DEV_MODE=1 vllm serve {name} --logprobs-mode processed_logprobs --max-model-len auto"
                ));
                words.extend(max_logprobs(calls().map(|(id, ..)| graph.dag.node(id).kind.top_logprobs())));
                if uses_nccl {
                    words.push(r#"--weight-transfer-config '{"backend": "nccl"}'"#.into());
                }
            }
            EngineKind::Sglang => {
                words.push(sglang(&name, engine.token.as_deref(), engine.admin_variable()));
                if lora_rank.is_some() {
                    words.push("--lora-target-modules qkv_proj o_proj gate_up_proj down_proj".into());
                }
            }
        }
        words.extend(revision.map(|revision| format!("--revision {}", quoted(&revision))));
        words.extend(lora_rank.map(|lora_rank| format!("--enable-lora --max-lora-rank {lora_rank}")));
        let dtype = work::dtype(graph, model, dtype.unwrap_or(Dtype::Bf16));
        Some(ServerCommand { lacks_nccl: uses_nccl && nccl.is_none(), ..ServerCommand::at(url, &words, dtype)? })
    }

    /// Builds the command for a served model's server at `url`. It gets no weights from the run, so it needs none of those routes.
    fn of_served(url: &String, graph: &Graph, folder: &Path, dtype: Option<Dtype>) -> Option<ServerCommand> {
        let calls = || graph.served_calls().map(|(_, call)| call).filter(|call| call.model.engine.urls().contains(url));
        // The check refuses an adapter, since this command would serve its base.
        let model = calls()
            .map(|call| &call.model)
            .next()
            .filter(|model| rlhf_hub::adapter(&model.checkpoint, folder).is_none())?;
        let (name, revision) = rlhf_hub::portable_name(&model.checkpoint, folder);
        let name = quoted(&name);
        let key = model.engine.token.as_deref();

        let mut words: Vec<String> = vec![];
        match model.engine.kind {
            EngineKind::Vllm => {
                words.extend(key.map(|key| format!("VLLM_API_KEY=\"${key}\"")));
                words.push(format!("vllm serve {name} --max-model-len auto"));
                words.extend(max_logprobs(calls().map(|call| call.top_k)));
            }
            EngineKind::Sglang => words.push(sglang(&name, key, None)),
        }
        words.extend(revision.map(|revision| format!("--revision {}", quoted(&revision))));
        ServerCommand::at(url, &words, model.dtype.or(dtype).unwrap_or(Dtype::Bf16))
    }

    fn at(url: &str, words: &[String], dtype: Dtype) -> Option<ServerCommand> {
        let dtype = match dtype {
            Dtype::F32 => "float32",
            Dtype::Bf16 => "bfloat16",
        };
        let url = Url::parse(url).ok()?;
        Some(ServerCommand {
            command: format!("{} --dtype {dtype}", words.join(" ")),
            host: url.host_str()?.into(),
            port: url.port_or_known_default()?,
            lacks_nccl: false,
        })
    }
}

/// The command that starts SGLang with the keys in these variables. SGLang takes keys only as arguments, so Python adds
/// them after it has started, where the process list does not show them.
fn sglang(model: &str, key: Option<&str>, admin_key: Option<&str>) -> String {
    let keys = [("--api-key", key), ("--admin-api-key", admin_key)].into_iter();
    let keys = Vec::from_iter(keys.filter_map(|(flag, variable)| Some((flag, variable?))));
    if keys.is_empty() {
        return format!("python3 -m sglang.launch_server --model-path {model}");
    }

    // The shell refuses an empty key, with which the server would be open to all.
    let exports = String::from_iter(keys.iter().map(|(_, name)| format!("{name}=\"${{{name}:?}}\" ")));
    let arguments = Vec::from_iter(keys.iter().map(|(flag, name)| format!(r#""{flag}", os.environ["{name}"]"#)));
    let run = r#"runpy.run_module("sglang.launch_server", run_name="__main__", alter_sys=True)"#;
    let script = format!("import os, runpy, sys; sys.argv += [{}]; {run}", arguments.join(", "));
    format!("{exports}python3 -c '{script}' --model-path {model}")
}

/// vLLM's option for calls that ask for these numbers of likeliest tokens, if its default is too low.
fn max_logprobs(counts: impl Iterator<Item = usize>) -> Option<String> {
    counts.max().filter(|count| *count > VLLM_LOGPROBS).map(|count| format!("--max-logprobs {count}"))
}

/// The folders of the libraries that ranks on GPUs load, if their libtorch is installed.
fn libraries_of_ranks() -> Option<Vec<PathBuf>> {
    let gpus = gpus::all();
    let target = if gpus.is_empty() { Target::RemoteGpus } else { Target::Gpus(gpus) };
    Some(Libtorch::installed(&target, &supported_releases()).ok()??.libraries())
}
