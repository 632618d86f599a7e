//! Code as its authors wrote it: values of rows, modules, packages, factories, observations and `close`.
//!
//! The tests in `real_packages` need the packages of `tests/requirements-long.txt`.

mod real_packages;

use rlhf_text::as_text;
use rlhf_workers::episodes::Request;
use rlhf_workers::episodes::RewardUse::{Read, Unread};
use rlhf_workers::reward::RunContext;
use serde_json::json;

use crate::common::{Folder, ask, reset, say, values};

fn folder(files: &[(&str, &str)]) -> Folder {
    Folder::new("RLHF_PYTHON", files)
}

const ROWS: &str = r#"{"v": {"nums": [44, 2954312706550833698643], "x": 1.0, "s": "[1]", "no": null}, "nums": [1, 2.0, "3"]}
{"v": "1", "nums": null}
{"v": [1e22, 1e-7, true, "é\"", {}], "nums": []}
"#;

#[test]
fn json_column_matches_json_loads_and_json_dumps() {
    let same = "import json, pathlib\nROWS = pathlib.Path(__file__).with_name('rows.jsonl').read_text().splitlines()\n\
        def same(i, v, text):\n  want = json.loads(ROWS[i])['v']\n  \
        return repr(v) == repr(want) and text == (want if isinstance(want, str) else json.dumps(want, ensure_ascii=False))\n";
    let list = format!("[{}]", ROWS.trim().replace('\n', ","));
    let folder = folder(&[("rows.jsonl", ROWS), ("rows.json", &list), ("same.py", same)]);

    for source in [r#"jsonl("rows.jsonl")"#, r#"json("rows.json")"#] {
        let table = folder.table(&format!("data d = {source} {{ v: json, nums: int[] }}")).unwrap();
        let calls = values(&table, 0).into_iter().enumerate().map(|(i, v)| json!([i, v, as_text::text(&v)]));
        let reward = r#"reward same(i: int, v: json, t: text) -> bool = python("same.py:same")"#;
        assert_eq!(folder.score(reward, calls.collect(), &RunContext::default()), Ok(vec![1.0; 3]));
        assert_eq!(json!(values(&table, 1)).to_string(), "[[1,2,3],[],[]]");
    }

    let table = folder.table(r#"data d = jsonl("rows.jsonl") { nums: float[] }"#).unwrap();
    assert_eq!(as_text::join(&values(&table, 0)[0], " + ").unwrap(), "1.0 + 2.0 + 3.0");
}

#[test]
fn csv_cells_parse_lists_and_objects_from_pandas() {
    let folder = folder(&[("rows.csv", "v,nums,share\n\"{'a': [1, None]}\",[1 2],#DIV/0!\n007,[],1\n")]);
    let table = folder.table(r#"data d = csv("rows.csv") { v: json, nums: int[], share: float }"#).unwrap();
    assert_eq!(values(&table, 0), [json!({ "a": [1, null] }), json!("007")]);
    assert_eq!(values(&table, 1), [json!([1, 2]), json!([])]);
    assert_eq!(format!("{:?}", table.take(&[2], &[0]).unwrap()), "[Float([NaN])]");
}

#[test]
fn column_type_error_suggests_the_matching_type() {
    for (cell, declared, advised) in [
        ("[1, 2]", "text", "int[]"),
        ("[1, 2.5]", "int[]", "float[]"),
        (r#"[{"a": 1}]"#, "text[]", "json"),
        (r#"["a"]"#, "float[]", "text[]"),
        (r#"{"a": 1}"#, "text", "json"),
    ] {
        let folder = folder(&[("rows.jsonl", &format!("{{\"v\": {cell}}}\n").repeat(2))]);
        let error = folder.table(&format!(r#"data d = jsonl("rows.jsonl") {{ v: {declared} }}"#)).unwrap_err();
        assert!(error.help.unwrap().starts_with(&format!("declare `v: {advised}`")), "{cell}");
    }
}

#[test]
fn dataset_checksum_ignores_undeclared_columns() {
    let folder = folder(&[("a.csv", "q,data_source\nx,gsm8k\n"), ("b.csv", "q\nx\n")]);
    let [with, without] =
        ["a", "b"].map(|name| folder.table(&format!(r#"data d = csv("{name}.csv") {{ q: text }}"#)).unwrap());
    assert_eq!(json!(with.for_rewards(0).unwrap()), json!({ "data_source": "gsm8k" }));
    assert_eq!(with.checksum(), without.checksum());
}

const REWARDS: &str = "
def verl(data_source, solution_str, ground_truth, extra_info=None, bonus=0):
    return len(data_source) + extra_info.get('tolerance', 0) + extra_info['num_turns'] + bonus
def trl(completions, **kwargs):
    return [len(source) for source in kwargs.get('data_source', ['?'] * len(completions))]
def plain(response, answer, data_source='none'):
    return len(data_source)
def make(times):
    return lambda response, answer: times * len(response)
def chat(completions, **kwargs):
    return [len(completion[0]['content']) for completion in completions]
def of_games(environments, **kwargs): ...
";

#[test]
fn reward_gets_data_source_and_extra_info_from_its_row() {
    let folder = folder(&[("r.py", REWARDS)]);
    let bare = RunContext { data_source: "rows.jsonl".into(), ..RunContext::default() };
    let row = json!({ "data_source": "abc", "extra_info": { "tolerance": 0.5 } });
    let with_row = RunContext { rows: vec![row.as_object().unwrap().clone().into()], ..bare.clone() };

    for (name, of_row, without) in [("verl", 5.5, 12.0), ("trl", 3.0, 1.0), ("plain", 3.0, 4.0)] {
        let reward = format!(r#"reward r(response: text, answer: text) -> float = python("r.py:{name}")"#);
        let score = |context| folder.score(&reward, json!([["a", "b"]]), context).unwrap()[0];
        assert_eq!((score(&with_row), score(&bare)), (of_row, without), "{name}");
    }
}

#[test]
fn python_path_resolves_modules_packages_and_factories() {
    let folder = folder(&[
        ("r.py", REWARDS),
        ("pkg/__init__.py", "SCALE = 10"),
        ("pkg/sub/__init__.py", "from .relative import score"),
        ("pkg/sub/relative.py", "from .. import SCALE\ndef score(a, b): return SCALE"),
        ("pkg/absolute.py", "from pkg.sub import score"),
        ("code/score.py", "from .tidy import score"),
        ("code/tidy.py", "def score(a, b): return 5"),
        ("exp.v2/__init__.py", "def score(a, b): return 4"),
        ("exp.v2/use.py", "from . import score"),
        ("heavy/__init__.py", "import missing"),
        ("heavy/alone.py", "def score(a, b): return 7"),
    ]);
    let score = |source: &str| {
        let reward = format!("reward r(response: text, answer: text) -> float = python({source})");
        folder.score(&reward, json!([["ab", "ab"]]), &RunContext::default())
    };

    for (source, expected) in [
        (r#""operator:eq""#, 1.0),
        (r#""pkg.sub:score""#, 10.0),
        (r#""pkg/sub/relative.py:score""#, 10.0),
        (r#""pkg/sub/__init__.py:relative.score""#, 10.0),
        (r#""pkg/absolute.py:score""#, 10.0),
        (r#""code/score.py:score""#, 5.0),
        (r#""exp.v2/use.py:score""#, 4.0),
        (r#""heavy/alone.py:score""#, 7.0),
        (r#""r.py:make", args: { times: 3 }"#, 6.0),
        (r#""r.py:verl", args: { bonus: 0.25 }"#, 2.25),
    ] {
        assert_eq!(score(source), Ok(vec![expected]), "{source}");
    }

    for (source, expected) in [
        (r#""no_such.module:f""#, "No module named 'no_such'"),
        (r#""r.py:chat""#, "declare `completions: chat`"),
        (r#""r.py:of_games""#, "`.reward`"),
    ] {
        let message = score(source).unwrap_err();
        assert!(message.contains(expected), "{message}");
    }
}

const GAMES: &str = r#"
import dataclasses, functools, pathlib, time

def note(word):
    with pathlib.Path(__file__).with_name("log").open("a") as log:
        log.write(word + " ")

class Game:
    def __init__(self, level=0): self.level = level
    def reset(self): return f"level {self.level}"
    def step(self, text): return {"hang": lambda: time.sleep(600), "raise": lambda: 1 / 0}.get(text, str)()

class Closing(Game):
    def __init__(self): super().__init__(); note("open")
    async def close(self): time.sleep(0.7); note("close")

class Tools:
    def reset(self): ...
    def step(self, towards: str): ...
    def look(self, far, steps=1): ...
    def close(self): ...

class Desk:
    def reset(self): ...
    def look(self): ...
    def close(self): ...

@dataclasses.dataclass
class Seen:
    prompt: str
    messages: list
    left: int
    hint: None = None

class History:
    def reset(self):
        self.history = "Guess.\nGo."
        return self.seen()
    def step(self, text):
        self.history += "\nNo."
        return self.seen(), 0, False
    def seen(self): return Seen(self.history, [{"content": self.history}], 3)

def annotated() -> Game: return Game(1)
def bare(): return Game(2)
def with_level(level): return Game(level)
partial, instance = functools.partial(Game, level=4), Game(5)
def scale(x: float, by: int) -> float: ...
double = functools.partial(scale, by=2)
def read(path: pathlib.Path, options: dict): ...
def now():
    note("called")
"#;

fn declared(name: &str, options: &str) -> String {
    format!(r#"env e() = python("adapters.py:{name}", turns: 2, {options})"#)
}

#[test]
fn environment_kind_is_detected_without_calling_a_tool() {
    let folder = folder(&[("adapters.py", GAMES)]);
    for (name, options, rewards, level) in [
        ("annotated", "", Unread, 1),
        ("bare", "", Read, 2),
        ("bare", "args: {}", Unread, 2),
        ("with_level", "args: { level: 3 }", Unread, 3),
        ("partial", "", Unread, 4),
        ("instance", "", Unread, 5),
        ("Game", "args: { level: 6 }", Unread, 6),
    ] {
        let mut env = folder.start(&declared(name, options), rewards).unwrap();
        assert_eq!(reset(&mut env, 0), format!("level {level}"));
    }

    let tools = |name, options| {
        let env = folder.start(&declared(name, options), Unread).unwrap();
        let function = |tool: &serde_json::Value| {
            let arguments = tool["function"]["parameters"]["properties"].as_object().unwrap();
            json!([tool["function"]["name"], Vec::from_iter(arguments.values().map(|schema| &schema["type"]))])
        };
        (env.tools.iter().map(function).collect(), env.warnings.len())
    };
    assert_eq!(tools("now", ""), (json!([["now", []]]), 0));
    assert_eq!(tools("double", ""), (json!([["scale", ["number"]]]), 0));
    assert_eq!(tools("Desk", ""), (json!([["look", []]]), 0));
    assert_eq!(tools("Tools", ""), (json!([]), 0));
    assert_eq!(
        tools("Tools", r#"tools: ["step", "look"]"#),
        (json!([["step", ["string"]], ["look", [null, "number"]]]), 1)
    );

    let read = folder.start(&declared("read", ""), Unread).unwrap();
    let kinds = |tools: &[serde_json::Value]| {
        ["path", "options"].map(|name| tools[0]["function"]["parameters"]["properties"][name]["type"].clone())
    };
    assert_eq!(json!([kinds(&read.tools), kinds(&read.schemas)]), json!([["object", "object"], [null, "object"]]));
    assert_eq!(folder.read("log"), "");
}

#[test]
fn environment_is_closed_after_exceptions_and_timeouts() {
    let folder = folder(&[("adapters.py", GAMES)]);
    let mut env = folder.start(&declared("Closing", "timeout: 2"), Read).unwrap();
    for (turn, expected) in [("raise", "ZeroDivisionError"), ("hang", "no answer within 2 s")] {
        reset(&mut env, 0);
        assert!(say(&mut env, turn).unwrap_err().contains(expected));
    }
    reset(&mut env, 0);
    drop(env);

    let log = folder.read("log");
    assert_eq!((log.matches("open").count(), log.matches("close").count()), (3, 3), "{log}");
}

#[test]
fn observation_omits_text_that_was_already_shown() {
    let folder = folder(&[("adapters.py", GAMES)]);
    for (options, opening, reply) in [
        ("", "messages: Guess.\nGo.\nleft: 3", "messages: No.\nleft: 3"),
        (r#"show: "messages.-1.content""#, "Guess.\nGo.", "No."),
    ] {
        let mut env = folder.start(&declared("History", options), Read).unwrap();
        for _ in 0..2 {
            assert_eq!(reset(&mut env, 0), opening);
            assert_eq!(say(&mut env, "1").unwrap().observations, [reply]);
        }
    }

    let mut env = folder.start(&declared("History", r#"show: "question""#), Read).unwrap();
    let failed = ask(&mut env, Request::Reset { arguments: json!({}), seed: 0 }).unwrap_err();
    assert!(failed.ends_with("no field `question`; it has prompt, messages, left, hint"), "{failed}");
}
