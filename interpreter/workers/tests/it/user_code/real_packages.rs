//! Against `datasets`, TRL, Reasoning Gym, TextArena, GEM and transformers themselves.

use super::*;

fn folder(files: &[(&str, &str)]) -> Folder {
    Folder::new("RLHF_LONG_PYTHON", files)
}

#[test]
fn slow_parquet_rows_reach_python_as_in_datasets() {
    let same = "import pathlib\nROWS = eval(pathlib.Path(__file__).with_name('expected').read_text())\n\
        def same(i, name, v): return repr(v) == repr(ROWS[i][name])\n";
    let folder = folder(&[("same.py", same)]);
    folder.run(
        "import datasets as d\n\
         rows = {'nums': [[44, 19], []], 'shares': [[0.5, 2.0], [None]], 'mixed': [[{'a': 1}, 'b'], [[2.5]]],\n\
         'kwargs': [[{'n': 1, 'word': None}], [{'n': None, 'word': 'x'}]], 'truth': [{'target': 98, 'numbers': [1, 2]}, None]}\n\
         kinds = d.Dataset.from_dict({k: v for k, v in rows.items() if k != 'mixed'}).features | {'mixed': d.List(d.Json())}\n\
         d.Dataset.from_dict(rows, features=d.Features(kinds)).to_parquet('rows.parquet')\n\
         open('expected', 'w').write(repr(list(d.Dataset.from_parquet('rows.parquet', cache_dir='cache'))))",
    );

    let columns = ["nums", "shares", "mixed", "kwargs", "truth"];
    let data =
        r#"data d = parquet("rows.parquet") { nums: int[], shares: float[], mixed: json, kwargs: json, truth: json }"#;
    let table = folder.table(data).unwrap();
    for (column, name) in columns.into_iter().enumerate() {
        let calls = values(&table, column).into_iter().enumerate().map(|(i, v)| json!([i, name, v]));
        let reward = r#"reward same(i: int, name: text, v: json) -> bool = python("same.py:same")"#;
        assert_eq!(folder.score(reward, calls.collect(), &RunContext::default()), Ok(vec![1.0; 2]), "{name}");
    }
}

#[test]
fn slow_trl_rewards_and_factories_load_by_module_name() {
    let folder = folder(&[]);
    let assistant_turn = |text: &str| json!([{ "role": "assistant", "content": text }]);
    let reward = r#"reward r(completions: chat, solution: text) -> float = python("trl.rewards:accuracy_reward")"#;
    let calls = json!([[assistant_turn(r"\boxed{0.5}"), r"$\frac12$"], [assistant_turn(r"\boxed{2}"), r"$\frac12$"]]);
    assert_eq!(folder.score(reward, calls, &RunContext::default()), Ok(vec![1.0, 0.0]));

    let reward = r#"reward r(completion: text) -> float = python("trl.rewards:get_soft_overlong_punishment",
      args: { max_completion_len: 10, soft_punish_cache: 4 })"#;
    let context = RunContext { completion_ids: vec![vec![0; 6], vec![0; 8]], ..RunContext::default() };
    assert_eq!(folder.score(reward, json!([["a"], ["b"]]), &context), Ok(vec![0.0, -0.5]));
}

#[test]
fn slow_reasoning_gym_task_follows_the_seed() {
    let folder = folder(&[]);
    folder.run(
        "import json, reasoning_gym\n\
         json.dump(reasoning_gym.create_dataset('countdown', size=1, seed=5, max_numbers=4)[0], open('task', 'w'))",
    );
    let task: serde_json::Value = serde_json::from_str(&folder.read("task")).unwrap();

    let env = r#"env e() = python("std.envs:ReasoningGym", turns: 1, args: { task: "countdown", max_numbers: 4 })"#;
    let mut env = folder.start(env, Read).unwrap();
    let answer = format!("<answer>{}</answer>", task["answer"].as_str().unwrap());
    for (turn, is_right) in [(format!("So {answer}"), true), (format!("<think>{answer}</think>1"), false)] {
        assert_eq!(reset(&mut env, 5), task["question"]);
        let outcome = say(&mut env, &turn).unwrap();
        assert_eq!((outcome.reward == 1.0, outcome.done), (is_right, true), "{turn}");
    }
}

#[test]
fn slow_textarena_and_gem_games_are_winnable_and_seeded() {
    let folder = folder(&[]);
    for (source, (before, after)) in [
        (r#""std.envs:TextArena", args: { game: "GuessTheNumber-v0" }"#, ("[", "]")),
        (r#""std.envs:GEM", args: { env: "game:GuessTheNumber-v0-hard" }"#, (r"\boxed{", "}")),
        (r#""gem:make", args: { env_id: "game:GuessTheNumber-v0-hard" }"#, (r"\boxed{", "}")),
    ] {
        let mut env = folder.start(&format!("env e() = python({source}, turns: 9)"), Read).unwrap();
        let mut play = |seed| {
            let opening = reset(&mut env, seed);
            let mut low = 1;
            let mut high = if opening.contains("50") { 50 } else { 20 };
            loop {
                let guess = (low + high) / 2;
                let outcome = say(&mut env, &format!("{before}{guess}{after}")).unwrap();
                let reply = outcome.observations.concat();
                assert!(!reply.contains(&opening[..30]) && !reply.contains("\\n"), "{reply}");
                if outcome.done {
                    return (guess, outcome.reward);
                }
                (low, high) = if reply.contains("higher") { (guess + 1, high) } else { (low, guess - 1) };
            }
        };

        let games = [1, 2, 3, 1].map(&mut play);
        assert!(games.iter().all(|(_, reward)| *reward == 1.0), "{source}: {games:?}");
        assert!(games[0] == games[3] && (games[0] != games[1] || games[0] != games[2]), "{source}: {games:?}");
    }
}

#[test]
fn slow_classifier_returns_the_probability_of_its_label() {
    let folder = folder(&[]);
    let id = "distilbert/distilbert-base-uncased-finetuned-sst-2-english";
    let texts = json!(["A fine film, on the whole.", "dull ".repeat(900)]);
    folder.run(&format!(
        "import json, transformers as t\n\
         model, tokenizer = t.AutoModelForSequenceClassification.from_pretrained('{id}'), t.AutoTokenizer.from_pretrained('{id}')\n\
         logits = model(**tokenizer({texts}, truncation=True, padding=True, return_tensors='pt')).logits\n\
         json.dump(logits.softmax(-1)[:, 1].tolist(), open('expected', 'w'))"
    ));
    let expected: Vec<f64> = serde_json::from_str(&folder.read("expected")).unwrap();

    let score = |label: &str| {
        let args = format!(r#"args: {{ model: "{id}", label: "{label}" }}"#);
        let reward = format!(r#"reward r(t: text) -> float = python("std.classifier:Classifier", workers: 1, {args})"#);
        folder.score(&reward, json!([[texts[0]], [texts[1]]]), &RunContext::default())
    };
    let scores = score("POSITIVE").unwrap();
    assert!(scores.iter().zip(&expected).all(|(a, b)| (a - b).abs() < 1e-5), "{scores:?} {expected:?}");
    assert!(score("good").unwrap_err().contains("NEGATIVE, POSITIVE"));
}
