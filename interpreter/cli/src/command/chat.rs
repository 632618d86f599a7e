//! `rlhf chat`: reads one message per line of standard input, and streams the answers to standard output.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use rlhf_checkpoint::{Config, HeadKind, files};
use rlhf_driver::hardware::machine;
use rlhf_driver::launch::{SingleRank, Target};
use rlhf_driver::plan::dtypes;
use rlhf_driver::run_dir::prompting::Prompting;
use rlhf_driver::{Error, Result};
use rlhf_hub::{self as hub, Parts};
use rlhf_lang::source::Span;
use rlhf_plan::job::{ChatJob, Event};
use rlhf_text::{Message, PLAIN_TEXT};
use serde_json::{Value as Json, json};

use crate::args::Chat;
use crate::{output, progress, report};

/// Chats until the input ends. The exit code is 1 if a message could not be answered.
pub fn chat(args: &Chat) -> Result<u8> {
    let name = checkpoint(&args.model)?;
    let of_run = Prompting::of_checkpoint(Path::new(&name));
    let prompting = with_flags(of_run.clone().unwrap_or_default(), args)?;
    // A program starts this command for each answer, and is told only of prompts that cannot be reproduced.
    let is_announced = !args.json || !prompting.caveats.is_empty();
    if let Some(of_run) = of_run.filter(|of_run| is_announced && *of_run != Prompting::default()) {
        let origin = if of_run == prompting { "as the run did" } else { "with your changes" };
        output::err(&format!("prompting {origin}: {}\n", prompting.summary()));
    }

    let mut rank = start(&job(args, &name, &prompting)?)?;
    let is_interactive = std::io::stdin().is_terminal();
    if is_interactive {
        output::err(&format!("{name} · `/clear` begins a new conversation, Ctrl-D ends\n"));
    }

    let system_prompt: Vec<Message> = prompting.system.iter().map(|text| Message::new("system", text)).collect();
    let mut messages = system_prompt.clone();
    let mut exit_code = 0;
    let mut lines = std::io::stdin().lines();
    loop {
        if is_interactive {
            output::err("\n> ");
        }
        let line = lines.next().transpose();
        let line = line.map_err(|e| {
            Error::failed(format!("the input cannot be read: {e}"), "messages are lines of text in UTF-8")
        })?;

        match line.as_deref() {
            None | Some("/exit") => return Ok(exit_code),
            Some("") => {}
            Some("/clear") => messages.clone_from(&system_prompt),
            Some(line) if args.json => {
                let conversation: Vec<Message> = serde_json::from_str(line).map_err(|e| {
                    Error::usage(
                        format!("a line is not a list of messages: {e}"),
                        r#"as in `[{"role": "user", "content": "Hello"}]`"#,
                    )
                })?;
                let prompt = match &conversation[..] {
                    [only]
                        if prompting.is_plain
                            && only.role() == "user"
                            && only.get("content").is_some_and(Json::is_string) =>
                    {
                        vec![only.with("role", PLAIN_TEXT)]
                    }
                    // A conversation's own system message replaces the run's.
                    [first, ..] if first.role() == "system" && args.system.is_none() => conversation,
                    _ => [&system_prompt[..], &conversation].concat(),
                };
                let Some(text) = answer(&mut rank, &prompt, |_| ())? else {
                    return Ok(1);
                };
                output::object(&json!(Message::new("assistant", text)));
            }
            Some(text) => {
                if prompting.is_plain {
                    messages = vec![Message::new(PLAIN_TEXT, text)];
                } else {
                    messages.push(Message::new("user", text));
                }
                match answer(&mut rank, &messages, output::out)? {
                    Some(answer) => messages.push(Message::new("assistant", answer)),
                    None => {
                        messages.pop();
                        exit_code = 1;
                    }
                }
            }
        }
    }
}

/// Overrides the run's way of prompting by the command's flags.
fn with_flags(mut prompting: Prompting, args: &Chat) -> Result<Prompting> {
    if prompting.is_plain || args.form.as_deref() == Some("plain") {
        prompting.system.clear();
        prompting.template_options.clear();
    }

    let non_empty = |texts: &[String]| Vec::from_iter(texts.iter().filter(|text| !text.is_empty()).cloned());
    if args.system.is_some() {
        prompting.system = non_empty(args.system.as_slice());
    }
    if !args.stop.is_empty() {
        // As for `stop=`: a shell passes `\n` on as two characters.
        prompting.stop = non_empty(&args.stop).iter().map(|stop| stop.replace("\\n", "\n")).collect();
    }

    let thinking = args.thinking.as_deref().map(|mode| ("enable_thinking", if mode == "auto" { "" } else { mode }));
    for (name, value) in args.template_option.iter().map(|(name, value)| (&**name, &**value)).chain(thinking) {
        if value.is_empty() {
            prompting.template_options.remove(name);
        } else {
            prompting
                .template_options
                .insert(name.into(), serde_json::from_str(value).unwrap_or_else(|_| value.into()));
        }
    }

    let needs_template = !prompting.system.is_empty() || !prompting.template_options.is_empty();
    prompting.is_plain = args.form.as_ref().map_or(prompting.is_plain && !needs_template, |form| form == "plain");
    if prompting.is_plain && needs_template {
        return Err(Error::usage(
            "plain text has no system message and no template options",
            "leave them out, or pass `--form chat`",
        ));
    }
    Ok(prompting)
}

/// Resolves the argument to a checkpoint; a run directory stands for its language model.
fn checkpoint(word: &str) -> Result<String> {
    let dir = Path::new(word);
    let is_checkpoint = [files::CONFIG, files::ADAPTER_CONFIG].iter().any(|file| dir.join(file).exists());
    if is_checkpoint {
        return Ok(word.into());
    }
    let Ok(entries) = std::fs::read_dir(dir) else {
        // An argument that is no directory may be the id of a model on the hub.
        return Ok(word.into());
    };

    // `policy.new` is a save in progress, and `policy-base` is the model before training.
    let is_language_model = |path: &PathBuf| {
        let has_extension = path.extension().is_some();
        let is_base =
            path.to_string_lossy().strip_suffix(files::BASE_SUFFIX).is_some_and(|trained| Path::new(trained).exists());
        !has_extension && !is_base && Config::load(path).is_ok_and(|c| c.head == HeadKind::Language)
    };
    let mut models: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).filter(is_language_model).collect();
    models.sort();

    let policy = models.iter().find(|path| path.ends_with("policy"));
    match (policy, &models[..]) {
        (Some(model), _) | (None, [model]) => Ok(model.display().to_string()),
        (None, []) => Err(Error::usage(
            format!("`{word}` contains no language model"),
            "name a run that has trained and saved one, such as runs/grpo-1; a reward model cannot generate text",
        )),
        (None, [first, ..]) => Err(Error::usage(
            format!("`{word}` contains {} language models", models.len()),
            format!("name one, such as `{}`", first.display()),
        )),
    }
}

fn job(args: &Chat, name: &str, prompting: &Prompting) -> Result<ChatJob> {
    let working_dir = Path::new(".");
    let observer = progress::verbose();
    let dir = hub::resolve(name, Span::default(), working_dir, Parts::All, &observer).map_err(|mut diagnostic| {
        // There is no program to point into.
        diagnostic.labels.clear();
        diagnostic
    })?;

    if let Some(mut refusal) = hub::unloadable::stray_adapter(name, &dir, Span::default()) {
        refusal.labels.clear();
        return Err(Box::new(refusal).into());
    }

    let device = super::device_or_cpu(args.device)?;
    Ok(ChatJob {
        checkpoint: dir.display().to_string(),
        adapter: hub::adapter(name, working_dir).map(|dir| dir.display().to_string()),
        device,
        dtype: args.dtype.map_or_else(|| dtypes::on(device), Into::into),
        threads: machine::all_cores(),
        temperature: args.temperature,
        max_tokens: args.max_tokens as usize,
        seed: args.seed,
        template_options: prompting.template_options.clone(),
        stop: prompting.stop.clone(),
        excludes_stop: prompting.excludes_stop,
    })
}

/// Starts the rank and waits until the model is loaded.
fn start(job: &ChatJob) -> Result<SingleRank> {
    let mut rank = SingleRank::start("chat", job, job.threads, &Target::local(job.device, 1))?;
    loop {
        match next_event(&mut rank)? {
            Event::Ready { .. } => return Ok(rank),
            Event::Diagnostic(diagnostic) => return Err(diagnostic.into()),
            Event::Note { text } => output::err(&format!("{text}\n")),
            _ => {}
        }
    }
}

/// Streams and returns the answer; `None` after printing the rank's error.
fn answer(rank: &mut SingleRank, messages: &[Message], show: fn(&str)) -> Result<Option<String>> {
    rank.process.tell(&json!(messages).to_string());
    let mut answer = String::new();
    loop {
        match next_event(rank)? {
            Event::Text { text } => {
                show(&text);
                answer += &text;
            }
            Event::Answered { finished } => {
                show("\n");
                if !finished {
                    output::err("(truncated by `--max-tokens` or by the model's context length)\n");
                }
                return Ok(Some(answer));
            }
            Event::Diagnostic(diagnostic) => {
                report::bare(diagnostic);
                return Ok(None);
            }
            _ => {}
        }
    }
}

fn next_event(rank: &mut SingleRank) -> Result<Event> {
    Ok(rank.next_event()?.expect("no stop handle was taken"))
}
