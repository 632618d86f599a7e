//! `rlhf benchmark`

use std::path::Path;
use std::process::{Command, Stdio};

use rlhf_base::{disk, untrusted};
use rlhf_checkpoint::files;
use rlhf_driver::run_dir::saved_model::SavedModel;
use rlhf_driver::run_dir::{RunDir, model_card};
use rlhf_driver::{Error, Result};
use rlhf_plan::job::BENCHMARKS;
use rlhf_reports::Score;
use rlhf_workers::python;
use serde_json::{Value, json};

use crate::args::{Benchmark, DeviceArg, DtypeArg, Report};

/// `python -m lm_eval`, without the working directory on `sys.path`. Exits with 127 if the package is missing.
const HARNESS: &str = "import importlib.util, runpy, sys
sys.path[:] = [path for path in sys.path if path]
importlib.util.find_spec('lm_eval') or sys.exit(127)
runpy.run_module('lm_eval', run_name='__main__')";

/// Evaluates a model with lm-evaluation-harness, stores the scores in the run directory, and writes the report.
pub fn benchmark(args: &Benchmark) -> Result<u8> {
    let model = SavedModel::find_merged(&args.model)?;
    if matches!(args.dtype, Some(DtypeArg::Bf16)) && is_f32(&model) {
        crate::output::err(
            "warning: transformers rounds this f32 model to the nearest bf16 numbers, which can undo a short training; \
             leave out `--dtype` to evaluate it as it is\n",
        );
    }
    let help = "the results are kept in the run's directory";
    let unwritable = |e| Error::unwritable(&model.run, e, help);
    let all = model.run.join("benchmarks");
    untrusted::folder(&all).map_err(unwritable)?;
    let out = tempfile::Builder::new().prefix("lm-eval-").tempdir_in(all).map_err(unwritable)?;
    rate(args, &model, out.path())?;
    let new = read(&out.keep(), &model.label()).ok_or_else(|| {
        Error::failed(
            "lm-evaluation-harness wrote no results",
            "leave `--output_path` and `--predict_only` out of its options",
        )
    })?;
    let mut scores = RunDir::new(&model.run).scores();
    scores
        .retain(|old| !new.iter().any(|new| (&new.model, &new.task, new.shots) == (&old.model, &old.task, old.shots)));
    scores.extend(new);
    let text = format!("{:#}\n", json!(scores));
    disk::put(&model.run.join(BENCHMARKS), text.as_bytes()).map_err(unwritable)?;
    model_card::write(&model, &model.folder()).map_err(unwritable)?;
    super::report::report(&Report { runs: vec![model.run], output: None })
}

fn is_f32(model: &SavedModel) -> bool {
    let text = untrusted::read(&model.folder().join(files::CONFIG)).unwrap_or_default();
    let config: Value = serde_json::from_str(&text).unwrap_or_default();
    ["dtype", "torch_dtype"].iter().any(|key| config[key] == "float32")
}

fn rate(args: &Benchmark, model: &SavedModel, out: &Path) -> Result<()> {
    let python = python::with_package("lm_eval");
    let device = match args.device {
        DeviceArg::Cpu => "cpu",
        DeviceArg::Cuda => "cuda",
    };
    // JSON allows commas in the path.
    let mut model_args = json!({ "pretrained": model.folder().to_string_lossy() });
    if let Some(dtype) = args.dtype {
        model_args["dtype"] = json!(match dtype {
            DtypeArg::F32 => "float32",
            DtypeArg::Bf16 => "bfloat16",
        });
    }
    let mut command = Command::new(&python);
    command
        .args(["-c", HARNESS, "--model", "hf", "--tasks", &args.tasks])
        .args(["--device", device, "--model_args", &model_args.to_string()])
        .arg("--output_path")
        .arg(out)
        .args(&args.options)
        .stdin(Stdio::null());
    match command.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) if status.code() == Some(127) => Err(Error::failed(
            format!("`{python}` has no lm-evaluation-harness"),
            "`pip install 'lm_eval[hf]'`; or set RLHF_PYTHON to use another Python",
        )),
        Ok(status) => {
            Err(Error::failed(format!("lm-evaluation-harness failed ({status})"), "its own message is above"))
        }
        Err(e) => {
            Err(Error::failed(format!("`{python}` cannot be started: {e}"), "set RLHF_PYTHON to use another Python"))
        }
    }
}

/// Parses the scores in `out/MODEL/results_DATE.json`, whose keys are `METRIC,FILTER` and `METRIC_stderr,FILTER`.
fn read(out: &Path, model: &str) -> Option<Vec<Score>> {
    let mut files =
        std::fs::read_dir(out).ok()?.flatten().flat_map(|folder| std::fs::read_dir(folder.path())).flatten().flatten();
    let file = files.find(|file| file.file_name().to_string_lossy().starts_with("results_"))?;
    // Python writes NaN and infinities as bare words, which JSON lacks.
    let text = regex::Regex::new(r"(?m): (NaN|-?Infinity)(,?)$")
        .ok()?
        .replace_all(&untrusted::read(&file.path()).ok()?, ": null$2")
        .into_owned();
    let all: Value = serde_json::from_str(&text).ok()?;
    let mut scores = vec![];
    for (task, results) in all["results"].as_object()? {
        for (key, value) in results.as_object()? {
            let (Some((metric, filter)), Some(value)) = (key.split_once(','), value.as_f64()) else {
                continue;
            };
            if !metric.ends_with("_stderr") {
                scores.push(Score {
                    model: model.into(),
                    task: task.clone(),
                    metric: if filter == "none" { metric.into() } else { format!("{metric} ({filter})") },
                    shots: all["n-shot"][task].as_u64(),
                    samples: all["n-samples"][task]["effective"].as_u64(),
                    value,
                    error: results[format!("{metric}_stderr,{filter}")].as_f64(),
                });
            }
        }
    }
    (!scores.is_empty()).then_some(scores)
}
