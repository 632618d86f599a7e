//! Command-line arguments, as clap parses them.

use std::path::PathBuf;

use clap::builder::PossibleValuesParser;
use clap::{ArgAction, Args, CommandFactory, Parser, Subcommand, ValueEnum};
use rlhf_driver::PlacementOptions;
use rlhf_driver::run::TRACKERS;
use rlhf_plan::job;
use rlhf_plan::layout::Layout;

use crate::report::Format;

/// A declarative language for reinforcement learning from human feedback, and its interpreter.
#[derive(Debug, Parser)]
#[command(name = "rlhf", version = env!("RLHF_VERSION"), disable_help_subcommand = true)]
pub struct Cli {
    /// The subcommand.
    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// Returns the definition of a nested subcommand, for its help.
    pub fn subcommand(path: &[&str]) -> clap::Command {
        let mut cli = Cli::command();
        cli.build();
        let found = path
            .iter()
            .try_fold(&cli, |c, name| c.find_subcommand(name));
        found.expect("callers name their own subcommand").clone()
    }
}

/// Subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Check programs: the language, the mathematics, and the data they name. Runs their reward code, unless `--no-scripts`
    Check(Check),
    /// Put programs in the standard layout
    Fmt(Fmt),
    /// Show a program's dataflow graph
    Graph(Graph),
    /// Find where each call runs fastest, and say how long an iteration takes. Runs reward code, unless `--no-scripts`
    Plan(PlanFor),
    /// Train
    Run(Run),
    /// Draw a run: its calls, curves and responses on one page; or compare several
    Report(Report),
    /// Talk to the model that a run has trained
    Chat(Chat),
    /// Rate a run's model with lm-evaluation-harness, for its report
    Benchmark(Benchmark),
    /// Upload a run's model to the Hugging Face hub
    Push(Push),
    /// Train on the machines of a cluster
    #[command(subcommand)]
    Launch(Launch),
    /// Measure how fast this machine is, so that plans for it are right
    Profile(Profile),
    /// Evaluate a pure expression over JSON values
    Eval(Eval),
    /// Explain a diagnostic's code, or list all codes
    Explain(Explain),
    /// Show the signature and the text of a function or verb
    Doc(Doc),
    /// Copy a shipped algorithm to edit it
    New(New),
    /// Serve an editor over standard input and output
    Lsp,
}

/// `rlhf check`
#[derive(Debug, Args)]
pub struct Check {
    /// Programs, or names of shipped algorithms, and `name=value` for their params
    #[arg(required = true, value_name = "FILE|name=value")]
    pub words: Vec<String>,
    /// Format of diagnostics
    #[arg(long, value_enum, default_value_t = Format::Human)]
    pub format: Format,
    /// Fail on warnings too
    #[arg(long, value_enum, value_name = "LEVEL")]
    pub deny: Option<Deny>,
    /// Estimate the plan on these devices, such as 2x8:h100-80g, whatever it names itself
    #[arg(long, value_name = "CLUSTER")]
    pub on: Option<String>,
    /// Read every row of the data rather than the first 256
    #[arg(long)]
    pub all_rows: bool,
    /// Run none of the program's reward code, as for one that you do not trust [default with `--format github`]
    #[arg(long)]
    pub no_scripts: bool,
    /// Try rewards on the data, with `--format github` too
    #[arg(long, conflicts_with = "no_scripts")]
    pub scripts: bool,
    /// Apply the changes that are safe, and report what is left
    #[arg(long, conflicts_with = "watch")]
    pub fix: bool,
    /// Check again whenever something that was read has changed
    #[arg(long)]
    pub watch: bool,
}

/// Level other than errors that fails a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Deny {
    /// Warnings fail.
    Warnings,
}

/// `rlhf fmt`
#[derive(Debug, Args)]
pub struct Fmt {
    /// Programs to rewrite in place; `-` formats standard input to standard output
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<String>,
    /// Change nothing; fail when a file is not in the standard layout
    #[arg(long)]
    pub check: bool,
}

/// `rlhf graph`
#[derive(Debug, Args)]
pub struct Graph {
    /// A program, or the name of a shipped algorithm, and `name=value` for its params
    #[arg(required = true, value_name = "FILE|name=value")]
    pub words: Vec<String>,
    /// In Graphviz's language
    #[arg(long, group = "form")]
    pub dot: bool,
    /// As an SVG image
    #[arg(long, group = "form")]
    pub svg: bool,
    /// In Mermaid's language, which GitHub and GitLab render
    #[arg(long, group = "form")]
    pub mermaid: bool,
    /// The instructions of every rank that runs it
    #[arg(long, group = "form")]
    pub program: bool,
    /// Write here instead of to standard output
    #[arg(short, long, value_name = "OUT")]
    pub output: Option<PathBuf>,
    /// Placement of calls, with `--program`
    #[command(flatten)]
    pub plan: Plan,
}

/// Placement flags. Without them the program's own plan counts; without a plan there is one rank, or one per process of an
/// external launcher.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub struct Plan {
    /// The number of ranks; without a plan they share the rows
    #[arg(long, value_name = "N", value_parser = ranks)]
    pub ranks: Option<usize>,
    /// One layout for every call: d4t2p1 is dp 4, tp 2, pp 1
    #[arg(long, value_name = "LAYOUT")]
    pub layout: Option<Layout>,
    /// Take the plan from this file: a `place` item, alone or in a program; `auto` searches for the fastest
    #[arg(long, value_name = "FILE", conflicts_with = "layout")]
    pub plan: Option<PathBuf>,
}

impl Plan {
    /// Converts to the library's options.
    pub fn options(&self) -> PlacementOptions {
        PlacementOptions {
            ranks: self.ranks,
            layout: self.layout,
            plan: self.plan.clone(),
        }
    }
}

/// `rlhf plan`
#[derive(Debug, Args)]
pub struct PlanFor {
    /// A program, or the name of a shipped algorithm, and `name=value` for its params
    #[arg(required = true, value_name = "FILE|name=value")]
    pub words: Vec<String>,
    /// The devices: machines x devices : kind, such as 2x8:h100-80g; a file such as cluster.toml; `local`, this machine,
    /// or `gpus`, those in it [default: those that the plan or the program names, else `local`]
    #[arg(long, value_name = "CLUSTER")]
    pub on: Option<String>,
    /// A plan to estimate instead of searching for one; with `--ranks` alone, how many ranks this machine has
    #[command(flatten)]
    pub plan: Plan,
    /// Tokens per prompt [default: as the first rows of the data have them]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub prompt_tokens: Option<u32>,
    /// Tokens per response [default: the program's limit]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub response_tokens: Option<u32>,
    /// Run none of the program's reward code; rewards that were not timed before then cost nothing
    #[arg(long)]
    pub no_scripts: bool,
    /// Seed of the search; the same one finds the same plan
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub seed: u64,
    /// Write the plan here, for `rlhf run --plan`; changes against the file that was there are shown
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    /// Write a page with the time line, the memory and the calls
    #[arg(long, value_name = "FILE")]
    pub html: Option<PathBuf>,
    /// Write the time line as an SVG image
    #[arg(long, value_name = "FILE")]
    pub svg: Option<PathBuf>,
    /// Print everything as JSON
    #[arg(long)]
    pub json: bool,
    /// Exit with 3 if the plan differs from the one in the file of `--output`
    #[arg(long, requires = "output")]
    pub detailed_exitcode: bool,
}

/// `rlhf report`
#[derive(Debug, Args)]
pub struct Report {
    /// A run's directory, such as runs/grpo-1; several are compared
    #[arg(required = true, value_name = "RUN")]
    pub runs: Vec<PathBuf>,
    /// Write the page here [default: report.html in the run's directory; for several runs, comparison.html here]
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
}

/// `rlhf benchmark`
#[derive(Debug, Args)]
pub struct Benchmark {
    /// A run's directory, such as runs/grpo-1, or a checkpoint's within it
    #[arg(value_name = "RUN|CHECKPOINT")]
    pub model: PathBuf,
    /// Tasks of the harness, several with commas
    #[arg(long, required = true, value_name = "TASK")]
    pub tasks: String,
    /// Device to compute on
    #[arg(long, value_enum, value_name = "DEVICE", default_value_t = DeviceArg::Cpu)]
    pub device: DeviceArg,
    /// Options for the harness, such as --limit 100 --apply_chat_template
    #[arg(last = true, value_name = "OPTION")]
    pub options: Vec<String>,
}

/// `rlhf push`
#[derive(Debug, Args)]
pub struct Push {
    /// A run's directory, such as runs/grpo-1, or a checkpoint's within it
    #[arg(value_name = "RUN|CHECKPOINT")]
    pub model: PathBuf,
    /// The repository; a new one is private
    #[arg(value_name = "OWNER/NAME", value_parser = repository)]
    pub to: String,
}

fn repository(text: &str) -> Result<String, String> {
    let is_part = |part: &str| {
        part.starts_with(|c: char| c.is_ascii_alphanumeric())
            && part
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    };
    match text.split_once('/') {
        Some((owner, name)) if is_part(owner) && is_part(name) => Ok(text.into()),
        _ => Err("it is not OWNER/NAME".into()),
    }
}

/// `rlhf chat`
#[derive(Debug, Args)]
pub struct Chat {
    /// A run's directory, such as runs/grpo-1; a checkpoint's; or a Hugging Face id
    #[arg(value_name = "RUN|CHECKPOINT")]
    pub model: String,
    /// A system message before the conversation
    #[arg(long, value_name = "TEXT")]
    pub system: Option<String>,
    /// Divides the logits; 0 takes the likeliest token
    #[arg(long, value_name = "T", default_value_t = 0.0, value_parser = temperature)]
    pub temperature: f64,
    /// The most tokens per answer
    #[arg(long, value_name = "N", default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..))]
    pub max_tokens: u32,
    /// Seed of sampling
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub seed: u64,
    /// Device to compute on
    #[arg(long, value_enum, value_name = "DEVICE", default_value_t = DeviceArg::Cpu)]
    pub device: DeviceArg,
}

fn trackers() -> PossibleValuesParser {
    PossibleValuesParser::new(TRACKERS.into_iter().chain(["none"]))
}

fn temperature(text: &str) -> Result<f64, String> {
    let number = text
        .parse()
        .ok()
        .filter(|t| (0.0..f64::INFINITY).contains(t));
    number.ok_or_else(|| "it is not a number from 0".into())
}

fn ranks(text: &str) -> Result<usize, String> {
    const RANKS: usize = PlacementOptions::MAX_RANKS;
    let number = text.parse().ok().filter(|n| (1..=RANKS).contains(n));
    number.ok_or_else(|| format!("it is not in 1..={RANKS}"))
}

/// `rlhf profile`
#[derive(Debug, Args)]
pub struct Profile {
    /// A program whose models are measured, or the name of a shipped algorithm, and `name=value` for its params
    /// [default: a model of SmolLM2-135M's shape]
    #[arg(value_name = "FILE|name=value")]
    pub words: Vec<String>,
    /// Device to measure
    #[arg(long, value_enum, value_name = "DEVICE", default_value_t = DeviceArg::Cpu)]
    pub device: DeviceArg,
    /// Write here instead of to the cache directory, where plans look for it
    #[arg(short, long, value_name = "OUT")]
    pub output: Option<PathBuf>,
}

/// Device type of the ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum DeviceArg {
    /// The CPU
    Cpu,
    /// NVIDIA GPUs, one per rank
    Cuda,
}

impl From<DeviceArg> for job::DeviceType {
    fn from(device: DeviceArg) -> Self {
        match device {
            DeviceArg::Cpu => job::DeviceType::Cpu,
            DeviceArg::Cuda => job::DeviceType::Cuda,
        }
    }
}

/// `rlhf run`. No flag can be set by a program, and no param by a flag.
#[derive(Clone, Debug, Args)]
#[command(disable_help_flag = true)]
pub struct Run {
    /// A program, or the name of a shipped algorithm, and `name=value` for its params
    #[arg(value_name = "FILE|name=value")]
    pub words: Vec<String>,
    /// Resume an interrupted run with its own program, params, seed and plan. Runs its reward code
    #[arg(long, value_name = "DIR", conflicts_with_all = ["words", "seed", "out", "watch"])]
    pub resume: Option<PathBuf>,
    /// Resume the run in the directory of `--out`, or begin it there: one command for a job that is started again
    #[arg(long = "continue", requires = "out", conflicts_with_all = ["resume", "watch"])]
    pub continues: bool,
    /// Stop after this many iterations; the schedules do not change
    #[arg(long, value_name = "N")]
    pub iterations: Option<usize>,
    /// Seed of sampling and shuffling
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub seed: u64,
    /// Run directory: absent or empty [default: the next free runs/<program>-<n>]
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    /// Send metrics, params and samples to experiment trackers, several with commas; `none` ends those of a resumed run
    #[arg(long, value_name = "TRACKER", value_delimiter = ',', value_parser = trackers())]
    pub track: Vec<String>,
    /// Write metrics and samples, but no model and no resume state: for measurements
    #[arg(long, conflicts_with_all = ["keep", "keep_best", "push", "resume"])]
    pub no_save: bool,
    /// Keep the last N saves too, as checkpoint-<iteration>
    #[arg(long, value_name = "N")]
    pub keep: Option<usize>,
    /// Keep the save with the best value of an evaluation's metric as checkpoint-best: the highest, or for a loss the
    /// lowest; `max:NAME` and `min:NAME` say which
    #[arg(long, value_name = "METRIC")]
    pub keep_best: Option<String>,
    /// Upload the trained model to the Hugging Face hub at the end; a new repository is private
    #[arg(long, value_name = "OWNER/NAME", value_parser = repository)]
    pub push: Option<String>,
    /// Upload it whenever it is saved, beside the training
    #[arg(long, requires = "push")]
    pub push_every_save: bool,
    /// Skip up to N updates of each model whose loss or gradient is not finite, instead of ending the run
    #[arg(long, value_name = "N")]
    pub skip_non_finite: Option<usize>,
    /// Resume although a base, reference or reward model has other weights than before
    #[arg(long)]
    pub allow_other_weights: bool,
    /// Threads per rank [default: one per core, shared by the ranks of a machine]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    pub threads: Option<u16>,
    /// Device to compute on [default: cpu]
    #[arg(long, value_enum, value_name = "DEVICE")]
    pub device: Option<DeviceArg>,
    /// On how many ranks, and what each does
    #[command(flatten)]
    pub plan: Plan,
    /// End the run when no rank has made progress for this long
    #[arg(long, value_name = "SECONDS", default_value_t = 1800, value_parser = clap::value_parser!(u32).range(1..))]
    pub patience: u32,
    /// Resume by itself, at most N times, when a rank is lost or stalls
    #[arg(long, value_name = "N", default_value_t = 0, conflicts_with = "watch")]
    pub restarts: u32,
    /// Restart in a fresh run directory whenever the program changes and passes its checks
    #[arg(long, conflicts_with = "out")]
    pub watch: bool,
    /// Print only the summary
    #[arg(long)]
    pub quiet: bool,
    /// One JSON object per line on standard output instead of the table
    #[arg(long)]
    pub json: bool,
    /// List these flags and the program's own params
    #[arg(short, long, action = ArgAction::SetTrue)]
    pub help: bool,
}

/// `rlhf launch`. Arguments that it does not know are passed to the `rlhf run` on each node.
#[derive(Debug, Subcommand)]
pub enum Launch {
    /// Submit a batch job to SLURM
    Slurm(Slurm),
    /// Start a process on each machine of a Ray cluster, and wait for them
    Ray(ClusterRun),
    /// Print the manifest of a Kubernetes job
    Kubernetes(Kubernetes),
}

/// Arguments common to all cluster types.
#[derive(Debug, Args)]
pub struct ClusterRun {
    /// Arguments of `rlhf run`.
    #[command(flatten)]
    pub run: Run,
    /// Machines
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    pub nodes: u16,
    /// GPUs per machine; as many ranks as GPUs are started, unless `--ranks` says otherwise
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    pub gpus: Option<u16>,
    /// Time to save between the cluster's SIGTERM and the end of the job [default: 300]
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u16).range(1..))]
    pub notice: Option<u16>,
}

/// `rlhf launch slurm`
#[derive(Debug, Args)]
pub struct Slurm {
    /// The run and its resources.
    #[command(flatten)]
    pub cluster: ClusterRun,
    /// Print the batch script instead of submitting it
    #[arg(long)]
    pub print: bool,
    /// Options for sbatch, such as --partition=gpu --time=2:00:00
    #[arg(last = true, value_name = "OPTION")]
    pub options: Vec<String>,
}

/// `rlhf launch kubernetes`
#[derive(Debug, Args)]
pub struct Kubernetes {
    /// The run and its resources.
    #[command(flatten)]
    pub cluster: ClusterRun,
    /// The container's image; `rlhf` is on its PATH
    #[arg(long, value_name = "IMAGE", required_unless_present = "help")]
    pub image: Option<String>,
    /// The PersistentVolumeClaim that holds the run directory, and where every pod mounts it [default: rlhf-runs:/runs]
    #[arg(long, value_name = "CLAIM[:PATH]", value_parser = volume)]
    pub volume: Option<Volume>,
}

/// A volume that all pods of a job share.
#[derive(Clone, Debug)]
pub struct Volume {
    /// Name of its PersistentVolumeClaim.
    pub claim: String,
    /// Mount point, absolute.
    pub path: PathBuf,
}

impl Default for Volume {
    fn default() -> Self {
        Volume {
            claim: "rlhf-runs".into(),
            path: "/runs".into(),
        }
    }
}

fn volume(text: &str) -> Result<Volume, String> {
    let (claim, path) = match text.split_once(':') {
        Some((claim, path)) => (claim, path.into()),
        None => (text, Volume::default().path),
    };
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-.".contains(c);
    if claim.is_empty() || !claim.chars().all(is_plain) {
        return Err("a claim's name has lower-case letters, digits, `-` and `.`".into());
    }
    if !path.is_absolute() {
        return Err("the path is not absolute".into());
    }
    let claim = claim.into();
    Ok(Volume { claim, path })
}

/// `rlhf eval`
#[derive(Debug, Args)]
pub struct Eval {
    /// The expression, such as 'mean(clipped(exp(lp - old), adv, 0.2))'
    #[arg(allow_hyphen_values = true)]
    pub expression: String,
    /// Bring a module's functions into scope, such as std.ppo
    #[arg(long = "use", value_name = "MODULE")]
    pub uses: Vec<String>,
    /// An input: name=VALUE, name[AXES]=VALUE or name[AXES]=@file.json. Nested lists are axes in the
    /// order named; lists of different lengths make an axis ragged
    #[arg(long = "let", value_name = "NAME[AXES]=VALUE")]
    pub lets: Vec<String>,
    /// Also print the gradient of the value with respect to this input; may be given several times
    #[arg(long, value_name = "NAME")]
    pub grad: Vec<String>,
    /// Format of diagnostics
    #[arg(long, value_enum, default_value_t = Format::Human)]
    pub format: Format,
}

/// `rlhf explain`
#[derive(Debug, Args)]
pub struct Explain {
    /// A code such as E031; all codes are listed without one
    pub code: Option<String>,
}

/// `rlhf doc`
#[derive(Debug, Args)]
pub struct Doc {
    /// A function, a module or a verb, such as k3, std.kl.k3, std.kl or generate
    pub name: Option<String>,
}

/// `rlhf new`
#[derive(Debug, Args)]
pub struct New {
    /// The file to write; `.rlhf` is added to a name without an extension
    pub file: Option<String>,
    /// The shipped algorithm to copy; without it, they are listed
    #[arg(long, value_name = "NAME")]
    pub from: Option<String>,
}
