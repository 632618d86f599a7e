//! Arguments and results of reward functions with the signatures of TRL and verl.

use rlhf_base::Result;
use rlhf_lang::graph::{Elem, Reward, RewardSource};
use rlhf_lang::source::Span;
use rlhf_workers::reward::{ContextField, IMPORT_TIMEOUT, Python, RewardWorkers, RunContext, Scored, TrainerState};
use serde_json::{Value as Json, json};

/// Starts workers for the function `score` in `text`. The folder must outlive them.
fn start_workers(
    text: &str,
    params: &[(&str, Elem)],
    otherwise: Option<f64>,
) -> Result<(RewardWorkers, tempfile::TempDir)> {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("rules.py"), text).unwrap();
    let reward = Reward {
        name: "exact".into(),
        params: params.iter().map(|(n, e)| ((*n).into(), *e)).collect(),
        result: Elem::Float,
        source: RewardSource::Python { file: "rules.py".into(), function: "score".into(), span: Span::default() },
        timeout: Some(20.0),
        otherwise: otherwise.map(rlhf_lang::graph::Const::Float),
        workers: None,
        options: Default::default(),
        secrets: vec![],
        span: Span::default(),
        turns: None,
    };

    let python =
        Python { executable: rlhf_test_support::variable("RLHF_PYTHON").into(), log: None, start: IMPORT_TIMEOUT };
    Ok((RewardWorkers::start(&reward, folder.path(), &python)?, folder))
}

/// Two responses, `ab` to `p` and `c` to `qq`, in the fourth of ten iterations.
fn context() -> RunContext {
    RunContext {
        completion_ids: vec![vec![5, 6], vec![7]],
        prompts: vec![json!("p"), json!([{"role": "user", "content": "qq"}])],
        rows: vec![],
        data_source: "openai/gsm8k".into(),
        trainer_state: TrainerState { epoch: 0.5, global_step: 3, max_steps: 10, ..TrainerState::default() },
        ..RunContext::default()
    }
}

fn score(workers: &RewardWorkers, calls: &[Vec<Json>]) -> Scored {
    let place = |call: usize| format!("row {}", call + 1);
    workers.score(calls, &context(), &place).unwrap()
}

const RESPONSE: (&str, Elem) = ("response", Elem::Text);

#[test]
fn trl_function_gets_undeclared_context_arguments() {
    let text = "def score(completion_ids, prompts, trainer_state, **kwargs):\n\
                \x20   assert kwargs['completions'] == ['ab', 'c'] and kwargs['answer'] == ['1', '2']\n\
                \x20   assert prompts == ['p', 'qq'] and trainer_state.epoch == 0.5\n\
                \x20   left = trainer_state.max_steps - trainer_state.global_step\n\
                \x20   return [10 * left + len(ids) for ids in completion_ids]\n";
    let (workers, _folder) = start_workers(text, &[RESPONSE, ("answer", Elem::Text)], None).unwrap();
    assert!(workers.asks(ContextField::CompletionIds) && workers.asks(ContextField::Prompts));
    let calls = [vec![json!("ab"), json!("1")], vec![json!("c"), json!("2")]];
    assert_eq!(score(&workers, &calls).values, [72.0, 71.0]);
}

#[test]
fn prompts_are_messages_if_completions_are_messages() {
    let text = "def score(prompts, completions, **kwargs):\n\
                \x20   assert [p[-1]['content'] for p in prompts] == ['p', 'qq']\n\
                \x20   return [float(len(c[0]['content'])) for c in completions]\n";
    let (workers, _folder) = start_workers(text, &[("completion", Elem::Chat)], None).unwrap();
    let assistant_turn = |text: &str| vec![json!([{"role": "assistant", "content": text}])];
    assert_eq!(score(&workers, &[assistant_turn("ab"), assistant_turn("c")]).values, [2.0, 1.0]);
}

#[test]
fn reward_logs_are_returned_with_the_scores() {
    let text = "def score(completions, log_extra, log_metric, **kwargs):\n\
                \x20   log_extra('upper', [c.upper() for c in completions])\n\
                \x20   log_metric('length', 1)\n\
                \x20   log_metric('length', 2)\n\
                \x20   return [0.0, 1.0]\n";
    let (workers, _folder) = start_workers(text, &[RESPONSE], None).unwrap();
    let logs = score(&workers, &[vec![json!("ab")], vec![json!("c")]]).logs;
    assert_eq!(json!(logs.metrics), json!({"length": 1.5}));
    assert_eq!(json!(logs.extra), json!([{"upper": "AB"}, {"upper": "C"}]));
}

#[test]
fn run_context_can_be_unpickled_in_a_new_interpreter() {
    let text = r#"
import pickle, subprocess, sys
CHILD = "import pickle, sys; state, log = pickle.load(sys.stdin.buffer); log('step', state.global_step)"
def score(completions, trainer_state, log_metric, **kwargs):
    subprocess.run([sys.executable, "-c", CHILD], input=pickle.dumps((trainer_state, log_metric)), check=True)
    return [0.0, 1.0]
"#;
    let (workers, _folder) = start_workers(text, &[RESPONSE], None).unwrap();
    assert_eq!(score(&workers, &[vec![json!("ab")], vec![json!("c")]]).values, [0.0, 1.0]);
}

#[test]
fn verl_function_gets_data_source_and_extra_info() {
    let text = "def score(data_source, solution_str, ground_truth, extra_info):\n\
                \x20   assert data_source == 'openai/gsm8k'\n\
                \x20   return {'score': extra_info['index'], 'acc': solution_str == ground_truth, 'pred': solution_str}\n";
    let params = [RESPONSE, ("answer", Elem::Text), ("index", Elem::Int)];
    let (workers, _folder) = start_workers(text, &params, None).unwrap();
    let scored = score(&workers, &[vec![json!("ab"), json!("ab"), json!(4)], vec![json!("c"), json!("d"), json!(5)]]);

    assert_eq!(scored.values, [4.0, 5.0]);
    assert_eq!(json!(scored.logs.metrics), json!({"acc": 0.5}));
    assert_eq!(json!(scored.logs.extra), json!([{"acc": true, "pred": "ab"}, {"acc": false, "pred": "c"}]));
}

#[test]
fn verl_batch_function_gets_lists() {
    let text = "def score(data_sources, solution_strs, ground_truths, extra_infos):\n\
                \x20   assert data_sources == ['openai/gsm8k'] * 2 and len(extra_infos) == 2\n\
                \x20   return [float(s == t) for s, t in zip(solution_strs, ground_truths)]\n";
    let (workers, _folder) = start_workers(text, &[RESPONSE, ("answer", Elem::Text)], None).unwrap();
    let calls = [vec![json!("a"), json!("a")], vec![json!("b"), json!("a")]];
    assert_eq!(score(&workers, &calls).values, [1.0, 0.0]);
}

#[test]
fn async_functions_are_awaited_in_every_form() {
    for text in [
        "async def score(completions, **kwargs):\n    await asyncio.sleep(0)\n    return [float(len(c)) for c in completions]\n",
        "async def score(response):\n    await asyncio.sleep(0)\n    return len(response)\n",
        "class Judge:\n    async def __call__(self, completions, **kwargs):\n        return [len(c) for c in completions]\nscore = Judge()\n",
        "class score:\n    async def __call__(self, response):\n        return len(response)\n",
        "async def base(unit, response):\n    return unit * len(response)\nscore = functools.partial(base, 1)\n",
        "async def inner(response):\n    return len(response)\ndef score(response):\n    return inner(response)\n",
    ] {
        let text = format!("import asyncio, functools\n{text}");
        let (workers, _folder) = start_workers(&text, &[RESPONSE], None).unwrap();
        let calls = [vec![json!("ab")], vec![json!("c")]];
        assert_eq!(score(&workers, &calls).values, [2.0, 1.0], "{text}");
    }
}

#[test]
fn async_function_runs_all_calls_concurrently() {
    // Each call waits until all have begun, so one after the other would never end.
    let text = "import asyncio\n\
                begun = 0\n\
                async def score(response):\n\
                \x20   global begun\n\
                \x20   begun += 1\n\
                \x20   while begun < 40: await asyncio.sleep(0.001)\n\
                \x20   if response == '7': raise ValueError(response)\n\
                \x20   return int(response)\n";
    let (workers, _folder) = start_workers(text, &[RESPONSE], Some(-1.0)).unwrap();
    let calls: Vec<_> = (0..40).map(|i| vec![json!(i.to_string())]).collect();
    let scored = score(&workers, &calls);

    let expected = (0..40).map(|i| if i == 7 { -1.0 } else { f64::from(i) });
    assert_eq!(scored.values, expected.collect::<Vec<_>>());
    let warning = scored.warning.unwrap().message;
    assert!(warning.contains("failed on 1 of 40 responses (first on row 8: line 7, ValueError: 7)"), "{warning}");
}

#[test]
fn reward_returning_none_leaves_a_response_to_other_rewards() {
    let text = "def score(completions, task, **kwargs):\n\
                \x20   return [1.0 if t == 'math' else None for t in task]\n";
    let (workers, _folder) = start_workers(text, &[RESPONSE, ("task", Elem::Text)], Some(0.0)).unwrap();
    let task = |task: &str| vec![json!("ab"), json!(task)];

    // A reward that has applied to no response so far gets a warning.
    let scored = score(&workers, &[task("code"), task("code")]);
    assert_eq!(scored.values, [0.0, 0.0]);
    let warning = scored.warning.unwrap().message;
    assert!(warning.contains("returned none for every response so far"), "{warning}");

    let scored = score(&workers, &[task("math"), task("code")]);
    assert_eq!((scored.values, scored.warning), (vec![1.0, 0.0], None));
    assert_eq!(score(&workers, &[task("code"), task("code")]).warning, None);
}

#[test]
fn plain_function_can_take_context_arguments() {
    let text = "def score(response, trainer_state, completion_ids=None):\n\
                \x20   return trainer_state.global_step + len(completion_ids)\n";
    let (workers, _folder) = start_workers(text, &[RESPONSE], None).unwrap();
    let calls = [vec![json!("ab")], vec![json!("c")]];
    assert_eq!(score(&workers, &calls).values, [5.0, 4.0]);
}

#[test]
fn alias_is_not_used_if_another_parameter_has_its_name() {
    // `question` is the function's own argument; its prompts are the run's.
    let text = "def score(prompts, completions, question, **kwargs):\n\
                \x20   assert prompts == ['p', 'qq'] and question == ['x', 'y']\n\
                \x20   return [1, 2]\n";
    let params = [RESPONSE, ("question", Elem::Text)];
    let calls = [vec![json!("ab"), json!("x")], vec![json!("c"), json!("y")]];
    let (workers, _folder) = start_workers(text, &params, None).unwrap();
    assert_eq!(score(&workers, &calls).values, [1.0, 2.0]);
}
