//! Rewards in Python with everything that can go wrong in them.

use std::path::PathBuf;
use std::time::Duration;

use rlhf_base::Result;
use rlhf_lang::diag::Level;
use rlhf_lang::graph::{Elem, Reward, RewardSource};
use rlhf_lang::source::Span;
use rlhf_test_support::time_limit::growing;
use rlhf_workers::reward::{IMPORT_TIMEOUT, Python, RewardWorkers, RunContext};
use serde_json::{Value as Json, json};

struct Setup {
    dir: tempfile::TempDir,
    reward: Reward,
}

fn python() -> PathBuf {
    rlhf_test_support::variable("RLHF_PYTHON").into()
}

impl Setup {
    fn new(source: &str) -> Setup {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("rules.py"), source).unwrap();
        let reward = Reward {
            name: "exact".into(),
            params: vec![("response".into(), Elem::Text), ("answer".into(), Elem::Text)],
            result: Elem::Float,
            source: RewardSource::Python { file: "rules.py".into(), function: "score".into(), span: Span::default() },
            timeout: Some(20.0),
            otherwise: None,
            workers: Some(2),
            options: Default::default(),
            secrets: vec![],
            span: Span::default(),
            turns: None,
        };
        Setup { dir, reward }
    }

    fn start_workers(&self) -> Result<RewardWorkers> {
        let python = Python { executable: python(), log: Some(self.dir.path().join("log")), start: IMPORT_TIMEOUT };
        RewardWorkers::start(&self.reward, self.dir.path(), &python)
    }
}

fn place(call: usize) -> String {
    format!("row {}", call + 1)
}

fn calls(args: &[&str]) -> Vec<Vec<Json>> {
    args.iter().map(|a| vec![json!(a)]).collect()
}

#[test]
fn async_batch_gives_back_its_limit_as_its_calls_end() {
    // The first batch takes the whole limit, and its call `wait` ends only after the second batch has run.
    let setup = Setup::new(
        "import asyncio, pathlib\n\
         async def score(x):\n\
         \x20   here = pathlib.Path(__file__)\n\
         \x20   here.with_name(x).touch()\n\
         \x20   while x == 'wait' and not here.with_name('release').exists():\n\
         \x20       await asyncio.sleep(0.01)\n\
         \x20   return 1\n",
    );
    let first = setup.start_workers().unwrap();
    let python = Python { executable: python(), log: None, start: IMPORT_TIMEOUT };
    let second = first.for_equal(&setup.reward, setup.dir.path(), &python).unwrap();

    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| first.score(&calls(&["wait", "quick"]), &RunContext::default(), &place));
        while !setup.dir.path().join("wait").exists() && !waiting.is_finished() {
            std::thread::sleep(Duration::from_millis(10));
        }
        second.score(&calls(&["release"]), &RunContext::default(), &place).unwrap();
        assert_eq!(waiting.join().unwrap().unwrap().values, [1.0, 1.0]);
    });
}

#[test]
fn scores_keep_call_order_despite_use_of_stdin_and_stdout() {
    let setup = Setup::new(
        "import os, sys, helper\n\
         def score(x):\n\
         \x20   print('noise', x)\n\
         \x20   os.write(1, b'more noise\\n')\n\
         \x20   assert sys.stdin.read() == ''\n\
         \x20   return helper.length(x)\n",
    );
    std::fs::write(setup.dir.path().join("helper.py"), "length = len\n").unwrap();
    let texts: Vec<String> = (0..100).map(|i| "é".repeat(i)).collect();
    let texts: Vec<&str> = texts.iter().map(String::as_str).collect();

    let workers = setup.start_workers().unwrap();
    let scored = workers.score(&calls(&texts), &RunContext::default(), &place).unwrap();
    assert_eq!(scored.values, (0..100).map(f64::from).collect::<Vec<_>>());
    assert_eq!(scored.warning, None);

    drop(workers);
    let log = std::fs::read_to_string(setup.dir.path().join("log")).unwrap();
    assert!(log.contains("more noise"));
}

#[test]
fn exception_stops_the_run_with_line_and_traceback() {
    let setup = Setup::new("def half(n):\n    return 1 / n\n\ndef score(x):\n    return half(len(x))\n");
    let fault = setup.start_workers().unwrap().score(&calls(&["ab", ""]), &RunContext::default(), &place).unwrap_err();
    assert_eq!(fault.message, "`exact` failed on row 2: line 2, ZeroDivisionError: division by zero");
    let help = fault.help.unwrap();
    assert!(help.contains("return half(len(x))"), "{help}");
    assert!(help.contains("`otherwise: 0`"), "{help}");
    assert!(!help.contains("<string>"), "{help}");
}

#[test]
fn otherwise_option_replaces_failures_and_counts_them() {
    let mut setup = Setup::new(
        "import os, sys\n\
         def score(x):\n\
         \x20   if x == 'raise': raise ValueError('bad ' + x)\n\
         \x20   if x == 'exit': os._exit(3)\n\
         \x20   if x == 'quit': sys.exit('leaving')\n\
         \x20   if x == 'none': return None\n\
         \x20   if x == 'text': return 'high'\n\
         \x20   if x == 'nan': return float('nan')\n\
         \x20   return 1\n",
    );
    setup.reward.otherwise = Some(rlhf_lang::graph::Const::Float(-0.5));
    let workers = setup.start_workers().unwrap();
    let names = ["ok", "raise", "exit", "ok", "none", "text", "nan", "quit", "ok"];
    let scored = workers.score(&calls(&names), &RunContext::default(), &place).unwrap();
    let expected = names.map(|n| if n == "ok" { 1.0 } else { -0.5 });
    assert_eq!(scored.values, expected);

    let warning = scored.warning.unwrap();
    assert_eq!(warning.level, Level::Warning);
    assert_eq!(warning.code, "R403");
    assert_eq!(
        warning.message,
        "`exact` failed on 6 of 9 responses (first on row 2: line 3, ValueError: bad raise); \
         `otherwise: -0.5` used"
    );
    assert!(warning.help.unwrap().contains("rules.py\", line 3, in score"));

    // The workers that died were replaced.
    assert_eq!(workers.score(&calls(&["ok"; 8]), &RunContext::default(), &place).unwrap().values, [1.0; 8]);
}

#[test]
fn otherwise_option_does_not_cover_a_reward_that_always_fails() {
    let mut setup = Setup::new("def score(x):\n    return 1 / len(x[5:])\n");
    setup.reward.otherwise = Some(rlhf_lang::graph::Const::Float(0.0));
    let workers = setup.start_workers().unwrap();
    assert!(workers.score(&calls(&["a"; 4]), &RunContext::default(), &place).unwrap().warning.is_some());

    let fault = workers.score(&calls(&["a"; 4]), &RunContext::default(), &place).unwrap_err();
    assert!(fault.message.starts_with("`exact` failed on all 8 responses so far"), "{}", fault.message);

    let workers = setup.start_workers().unwrap();
    // With one success per batch, the run continues, and warns less and less often.
    let mixed = ["a", "long enough"];
    let mut warned =
        (0..8).map(|_| workers.score(&calls(&mixed), &RunContext::default(), &place).unwrap().warning.is_some());
    let warned: Vec<bool> = warned.by_ref().collect();
    assert_eq!(warned, [true, true, false, true, false, false, false, true]);
}

#[test]
fn failure_message_names_the_kind_of_failure() {
    for (body, expected) in [
        ("return None", "returned None, not float"),
        ("return '1.0'", "returned '1.0', not float"),
        ("return float('inf')", "returned inf, not float"),
        ("return [1.0]", "returned [1.0], not float"),
        ("import os; os._exit(7)", "the worker process ended with exit status 7"),
        ("import os; os.kill(os.getpid(), 9)", "the worker process was killed by signal 9"),
        ("return x.nothing", "line 2, AttributeError: 'str' object has no attribute 'nothing'"),
        ("return score(x, x)", "line 2, TypeError: score() takes 1 positional argument but 2 were given"),
    ] {
        let mut setup = Setup::new(&format!("def score(x):\n    {body}\n"));
        setup.reward.workers = Some(1);
        let fault = setup.start_workers().unwrap().score(&calls(&["a"]), &RunContext::default(), &place).unwrap_err();
        assert_eq!(fault.message, format!("`exact` failed on row 1: {expected}"));
    }
}

#[test]
fn result_must_have_the_declared_type() {
    for (result, body, ok) in [
        (Elem::Int, "return 3", true),
        (Elem::Int, "return 3.0", false),
        (Elem::Bool, "return True", true),
        (Elem::Bool, "return 1", false),
        (Elem::Float, "return True", true),
        (Elem::Float, "return type('S', (), {'item': lambda self: 2.5})()", true),
    ] {
        let mut setup = Setup::new(&format!("def score(x):\n    {body}\n"));
        setup.reward.result = result;
        setup.reward.workers = Some(1);
        let scored = setup.start_workers().unwrap().score(&calls(&["a"]), &RunContext::default(), &place);
        assert_eq!(scored.is_ok(), ok, "{result:?}: {body}");
    }
}

#[test]
fn timeout_ends_a_hanging_call() {
    let mut setup = Setup::new(
        "import time\n\
         def score(x):\n\
         \x20   while x == 'hang': pass\n\
         \x20   return 1\n",
    );
    setup.reward.otherwise = Some(rlhf_lang::graph::Const::Float(0.0));
    setup.reward.workers = Some(1);

    growing(Duration::from_millis(500), |limit| {
        let seconds = limit.as_secs_f64();
        setup.reward.timeout = Some(seconds);
        let workers = setup.start_workers().unwrap();
        let scored =
            workers.score(&calls(&["ok", "hang", "ok"]), &RunContext::default(), &place).map_err(|d| d.message)?;
        assert!(scored.warning.unwrap().message.contains(&format!("no answer within {seconds} s")));
        if scored.values == [1.0, 0.0, 1.0] { Ok(()) } else { Err(format!("{:?}", scored.values)) }
    })
    .unwrap();
}

#[test]
fn missing_function_error_suggests_a_similar_name() {
    let setup = Setup::new("def scores(x):\n    return 1\n");
    let fault = setup.start_workers().err().unwrap();
    assert_eq!(fault.code, "D312");
    assert_eq!(fault.message, "`rules.py` has no function `score`");
    assert_eq!(fault.help.unwrap(), "a similar one: `scores`");
}

#[test]
fn import_failure_reports_its_reason() {
    let mut setup = Setup::new("x = 1\nimport no_such_module\n");
    let fault = setup.start_workers().err().unwrap();
    let (message, python) = fault.message.split_once(" (in ").unwrap();
    assert_eq!(message, "`rules.py` cannot be imported: line 2, ModuleNotFoundError: No module named 'no_such_module'");
    assert!(python.contains("RLHF_PYTHON"), "{python}");

    setup = Setup::new("def score(x):\n    return (\n");
    let fault = setup.start_workers().err().unwrap().message;
    assert!(fault.starts_with("`rules.py` cannot be imported: line 2, SyntaxError: "), "{fault}");

    std::fs::remove_file(setup.dir.path().join("rules.py")).unwrap();
    let fault = setup.start_workers().err().unwrap();
    assert_eq!(fault.code, "D312");
    assert_eq!(fault.message, "there is no file `rules.py`");
}

#[test]
fn missing_python_is_named_in_the_error() {
    let setup = Setup::new("def score(x):\n    return 1\n");
    let python = Python { executable: "no-such-python".into(), log: None, start: IMPORT_TIMEOUT };
    let fault = RewardWorkers::start(&setup.reward, setup.dir.path(), &python).err().unwrap();
    assert!(fault.message.starts_with("`no-such-python` cannot be started: "));
}
