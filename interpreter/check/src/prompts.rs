//! The mean prompt length of a program and its images, for the planner.

use std::path::Path;

use rlhf_data::Extent;
use rlhf_image::tokens::SequenceImages;
use rlhf_lang::graph::{Graph, Mixture};
use rlhf_plan::prefixes::BLOCK;
use rlhf_plan::tower::PromptImages;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::data_cache;
use super::encoder::Encoder;
use super::result_cache::{self, ResultCache};
use super::view::View;

/// The mean number of tokens of a prompt, over the first rows of the data. It is measured on the step's first call
/// whose tokenizer and data are on this machine, and cached on disk.
pub fn prompt_tokens(graph: &Graph, folder: &Path) -> Option<f64> {
    let mut cache = ResultCache::user();
    let tasks = graph.by_task().into_iter().zip(task_shares(graph));
    let measured =
        Vec::from_iter(tasks.filter_map(|(task, share)| Some((prompt_tokens_in(&mut cache, &task, folder)?, share))));
    let total_share = measured.iter().map(|(_, share)| *share).reduce(|a, b| a + b)?;
    Some(measured.iter().map(|(tokens, share)| tokens * share).sum::<f64>() / total_share)
}

/// The share of each graph of [`Graph::by_task`] in a batch. Without `mix=`, the tasks are taken to be of the same size.
pub(crate) fn task_shares(graph: &Graph) -> Vec<f64> {
    let count = graph.mixed_tasks().len().max(1);
    let shares = graph.mixture.as_ref().and_then(Mixture::shares).filter(|_| !graph.only_evaluates());
    shares.unwrap_or_else(|| vec![1.0 / count as f64; count])
}

/// The tokens with which all of those prompts begin, in whole blocks; 0 if that is unknown, and in a mixture.
pub fn common_prefix_tokens(graph: &Graph, folder: &Path) -> usize {
    if graph.mixture.is_some() {
        return 0;
    }
    let tokens = measure("prefix", &mut ResultCache::user(), graph, folder, |prompts| {
        let (first, others) = prompts.split_first()?;
        others.iter().map(|other| first.iter().zip(other).take_while(|(a, b)| a == b).count()).min()
    });
    tokens.unwrap_or(0) / BLOCK * BLOCK
}

/// The images in the prompts of the first call that has any.
pub fn prompt_images(graph: &Graph, folder: &Path) -> Option<PromptImages> {
    let images = |prompts: &[Vec<u32>]| {
        let spans = prompts.iter().flat_map(|prompt| Vec::from_iter(SequenceImages::of(prompt).spans()));
        PromptImages::of(&Vec::from_iter(spans.map(|span| span.tokens as u64)), prompts.len())
    };
    graph.by_task().iter().find_map(|task| measure("images", &mut ResultCache::user(), task, folder, images))
}

fn prompt_tokens_in(cache: &mut ResultCache<Option<f64>>, graph: &Graph, folder: &Path) -> Option<f64> {
    measure("prompts", cache, graph, folder, |prompts| {
        (!prompts.is_empty()).then(|| prompts.iter().map(Vec::len).sum::<usize>() as f64 / prompts.len() as f64)
    })
}

/// Tokenizes the first prompts of each call of the step in turn, and returns the first value that `statistic` gives for
/// them. `name` tells the statistics apart in the cache.
fn measure<T: Clone + Serialize + DeserializeOwned>(
    name: &str,
    cache: &mut ResultCache<Option<T>>,
    graph: &Graph,
    folder: &Path,
    statistic: impl Fn(&[Vec<u32>]) -> Option<T>,
) -> Option<T> {
    let view = View::of(graph, folder);
    let calls = view.calls.iter().enumerate();
    let mut step_calls = calls.filter(|(_, call)| graph.is_timed(call.scope));
    step_calls.find_map(|(index, call)| {
        let data = &graph.data[call.prompt.as_ref()?.data()?];
        let source = call.tokenizer.as_ref()?;
        let files = data_cache::locate(data, folder, Extent::Head).ok().flatten()?;

        let prompt = (&call.prompt, call.chat);
        let data_inputs = (&data.format, data.options, &files.stamps);
        let key = result_cache::key(&(name, prompt, data_inputs, (source, source.stamps())))?;

        cache.get_or_compute(&key, || {
            let rows = rlhf_data::read_files(&files.parts, Extent::Head).ok()?.rows;
            let tokenizer = source.load().ok()?;
            let encoder = Encoder::new(&view, index, &tokenizer)?;
            let prompts = rows.iter().filter_map(|row| encoder.example(row).prompt);
            Some(statistic(&Vec::from_iter(prompts)))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use rlhf_lang::compile::{Request, compile};

    const PROGRAM: &str = r#"
data sums = jsonl("sums.jsonl") { question: text }
model policy = causal("./model", optim: adamw(1e-3))
step over sums[B: 1], iterations: 1 {
  roll = generate(policy, question, temperature: 1)[T: ..4]
  train policy { minimize -mean(sum(logp(policy, roll), T)) }
}
"#;

    #[test]
    fn prompt_token_count_is_cached_until_rows_change() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let folder = dir.path();
        let cache = dir.path().join("check");
        let small = Path::new(env!("CARGO_MANIFEST_DIR")).join("../text/tests/fixtures/tokenizer");
        std::fs::create_dir(folder.join("model")).expect("a folder");
        for file in ["tokenizer.json", "tokenizer_config.json"] {
            std::fs::copy(small.join(file), folder.join("model").join(file)).expect("a fixture");
        }
        let rows = |question: &str| {
            let row = format!("{{\"question\": \"{question}\"}}\n");
            std::fs::write(folder.join("sums.jsonl"), row).expect("a small file");
        };

        let compiled = compile(&Request { name: "p.rlhf", text: PROGRAM, overrides: &[], load: &|_| None });
        let graph = compiled.graph.expect("the program is sound");
        // Every command has its own cache object over the same folder.
        let measure = || prompt_tokens_in(&mut ResultCache::at(Some(cache.clone())), &graph, folder);

        rows("1 + 1 =");
        let short = measure().expect("the rows have prompts");

        let entries = std::fs::read_dir(&cache).expect("something is remembered");
        for entry in entries {
            let path = entry.expect("an entry").path();
            std::fs::write(path, "0.5").expect("a small file");
        }
        assert_eq!(measure(), Some(0.5), "what is remembered counts");

        rows("1 + 1 + 1 + 1 + 1 + 1 =");
        assert!(measure() > Some(short));
    }
}
