//! E012: a name on the command line that the program does not have.

use crate::diag::{Code, Diagnostic};
use crate::graph::Param;
use crate::overrides::Override;
use crate::reference;
use crate::sema::{PROGRAM, Sema};
use crate::spelling::nearest;

/// A word in the descriptions of more params than this is too common to point at any of them.
const MAX_RELATED: usize = 3;

/// Arguments of TRL's configurations and scripts, each with our names for it in order of preference. A name with a leading dot
/// is an option of the trained model.
const TRL_NAMES: &[(&str, &[&str])] = &[
    ("adam_beta1", &[".optim.beta1"]),
    ("adam_beta2", &[".optim.beta2"]),
    ("adam_epsilon", &[".optim.eps"]),
    ("center_rewards_coefficient", &["center"]),
    ("chat_template_kwargs", &["thinking"]),
    ("chat_template_path", &["template"]),
    ("cliprange", &["clip"]),
    ("dataset_name", &["prompts", "pairs", "demos", "labels"]),
    ("enable_thinking", &["thinking"]),
    ("epsilon", &["clip", "low"]),
    ("epsilon_high", &["high"]),
    ("eval_dataset", &["held"]),
    ("eval_steps", &["eval_every"]),
    ("gradient_accumulation_steps", &["batch"]),
    ("kl_coef", &["beta"]),
    ("lam", &["lambda"]),
    ("learning_rate", &["lr"]),
    ("load_in_4bit", &["bits"]),
    ("lora_alpha", &[".lora.alpha"]),
    ("lora_modules_to_save", &[".lora.tokens"]),
    ("lora_r", &["lora"]),
    ("lora_target_modules", &[".lora.targets"]),
    ("lr_scheduler_type", &[".optim.lr"]),
    ("max_completion_length", &["limit"]),
    ("max_grad_norm", &[".optim.clip"]),
    ("max_length", &["limit"]),
    ("max_new_tokens", &["limit"]),
    ("max_prompt_length", &["prompt_limit"]),
    ("max_steps", &["steps"]),
    ("model", &["base"]),
    ("model_name_or_path", &["base"]),
    ("num_generations", &["group"]),
    ("num_iterations", &["passes"]),
    ("num_ppo_epochs", &["passes"]),
    ("num_train_epochs", &["epochs"]),
    ("per_device_train_batch_size", &["batch"]),
    ("response_length", &["limit"]),
    ("reward_funcs", &["score"]),
    ("reward_model_name_or_path", &["score"]),
    ("reward_model_path", &["score"]),
    ("reward_weights", &["weights"]),
    ("router_aux_loss_coef", &[".balance"]),
    ("train_dataset", &["prompts", "pairs", "demos", "labels"]),
    ("trainable_token_indices", &[".lora.tokens"]),
    ("use_peft", &["lora"]),
    ("warmup_steps", &[".optim.lr"]),
    ("weight_decay", &[".optim.weight_decay"]),
];

impl Sema<'_> {
    /// Reports the overrides that match no param, item or option.
    pub(crate) fn report_unknown_params(&mut self) {
        if self.modules.has_unparsed_items(PROGRAM) || self.task_failed_to_load {
            return;
        }

        // After an error, the item of an option may not have been lowered.
        let has_failed = self.failed();
        for (index, Override { name, .. }) in self.overrides.clone().into_iter().enumerate() {
            if self.graph.params.iter().all(|param| param.name != name) && !(has_failed && name.contains('.')) {
                let message = format!("`{}` has no parameter `{name}`", self.modules[PROGRAM].name);
                // The value is not shown, since a misspelt name may be that of a secret.
                self.overrides[index] = Override::new(&name, "…", &mut self.sources);
                let error = Diagnostic::error(Code::UnknownParam, self.overrides[index].name_span(), message);
                self.report(error.help(self.param_help(&name)));
            }
        }
    }

    fn param_help(&self, name: &str) -> String {
        let graph = &self.graph;
        let params = Vec::from_iter(graph.params.iter().filter(|param| param.source().is_none()));
        let names = Vec::from_iter(params.iter().map(|param| param.name.as_str()));
        let sources = Vec::from_iter(self.replaceable_sources().into_iter().map(|source| source.name.text));

        if let Some((task, setting)) = name.split_once('.')
            && graph.mixed_tasks().iter().any(|known| known.name == task)
        {
            return format!("`{setting}` is neither a setting, nor a param or an item of the task `{task}`");
        }
        if name == "mix" && self.task.is_some() {
            return "it gives the shares of several tasks, as in `task=sums,guess mix=2,1`, or in a sweep `task=sums+guess mix=2:1`".into();
        }
        if name.contains('.') && !graph.mixed_tasks().is_empty() {
            let tasks = Vec::from_iter(graph.mixed_tasks().iter().map(|task| task.name.as_str())).join(", ");
            return format!("an option begins with the name of a model or of a task; the tasks are {tasks}");
        }
        if name.contains('.') {
            let items = graph.models.iter().map(|model| &*model.name).chain(graph.data.iter().map(|data| &*data.name));
            let items = Vec::from_iter(items.chain(graph.rewards.iter().map(|reward| &*reward.name)));
            return format!("an option begins with the name of its item; the items are {}", items.join(", "));
        }
        if let Some(ours) =
            self.our_name(name, |ours| names.contains(&ours) || sources.iter().any(|source| source == ours))
        {
            return format!("TRL's `{name}` is set by `{ours}=` here{}", difference_from_trl(name));
        }
        if let Some(task) = &self.task
            && ["prompts", "score"].contains(&name)
        {
            let columns = Vec::from_iter(task.rows.columns.iter().map(|column| column.name.text.as_str()));
            return format!("it learns from `{}=`, whose rows have {}", task.rows.name.text, columns.join(", "));
        }
        if self.task.is_some()
            && reference::builtin("generate")
                .is_some_and(|call| call.arguments().iter().any(|option| option.optional && option.label == name))
        {
            return format!("it is an option of `generate`, which a task sets with `fn sampling() = {{ {name}: … }}`");
        }
        if let Some(similar) =
            nearest(name, names.iter().copied()).and_then(|similar| params.iter().find(|p| p.name == similar))
        {
            return format!("similar: `{}`", declaration(similar));
        }

        let is_name = |word: &str| word.eq_ignore_ascii_case(name);
        let related = params.iter().filter(|param| param.doc.split(|c: char| !c.is_alphanumeric()).any(is_name));
        let described = |param: &&Param| {
            format!("`{}=` may be meant: {}", param.name, param.doc.lines().next().unwrap_or_default())
        };
        let related = Vec::from_iter(related.map(described));
        if (1..=MAX_RELATED).contains(&related.len()) {
            return related.join("\n");
        }

        let mut help = if names.is_empty() {
            "the program has no parameters".into()
        } else {
            format!("the program's parameters are {}", names.join(", "))
        };
        if !sources.is_empty() {
            help += &format!("; you can also replace these datasets, rewards or environments: {}", sources.join(", "));
        }
        help
    }

    /// This program's equivalent of a TRL argument.
    fn our_name(&self, trl_name: &str, exists: impl Fn(&str) -> bool) -> Option<String> {
        let (_, candidates) = TRL_NAMES.iter().find(|(name, _)| *name == trl_name)?;
        let ours = candidates.iter().find(|ours| ours.starts_with('.') || exists(ours))?;
        if ours.starts_with('.') {
            let trained = self.graph.models.iter().find(|model| model.optim.is_some())?;
            return Some(format!("{}{ours}", trained.name));
        }
        Some(ours.to_string())
    }
}

/// The end of the hint for an argument whose value cannot be copied.
fn difference_from_trl(name: &str) -> &'static str {
    match name {
        "warmup_steps" => ", with a value such as `warmup(lr, 10)`",
        "lr_scheduler_type" => ", with a value such as `cosine(lr, 10)`",
        "per_device_train_batch_size" | "gradient_accumulation_steps" => ", which counts rows over all devices",
        "max_length" => ", which does not count the prompt",
        "load_in_4bit" | "use_peft" => ", as in `lora=16 bits=4`",
        _ => "",
    }
}

/// `group: int in 2.. = 8`
fn declaration(param: &Param) -> String {
    let mut text = format!("{}: {}", param.name, param.ty);
    if let Some(range) = &param.range {
        text += &format!(" in {range}");
    }
    if let Some(default) = &param.default {
        text += &format!(" = {default}");
    }
    text
}
