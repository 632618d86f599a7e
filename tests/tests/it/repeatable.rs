//! Random rewards repeat, and a value that a call has read stays what it was.

use rlhf_test_support::Scene;

const HEAD: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./model", optim: adamw(1e-3))
"#;

fn curve(scene: &Scene, run: &str, name: &str) -> Vec<f64> {
    scene.metrics(run, "step").iter().map(|line| line["metrics"][name].as_f64().expect(name)).collect()
}

const RANDOM: &str = r#"
param workers: int = 1
reward each(t: text) -> float = python("draw.py:each", workers: workers)
reward awaited(t: text) -> float = python("draw.py:awaited", workers: workers)
reward listed(completions: text) -> float = python("draw.py:listed")
reward program(t: text) -> float = command("sh -c 'sed s/.*/$RLHF_SEED/'", workers: workers)
env game() = python("draw.py:Game", turns: 1, workers: workers)
step over sums[B: 2], iterations: 3 {
  play = generate(policy, chat(question), with: game())[U: ..2]
  log game: mean(play.reward)
  roll = generate(policy, question)[G: 3, T: ..2]
  train policy { minimize -mean(logp(policy, roll)) }
  log each: std(each(roll.text)), awaited: std(awaited(roll.text)), listed: std(listed(roll.text)), program: mean(program(roll.text))
}
"#;

const DRAW: &str = "import random
SCALE = random.random() + hash('text') % 7
def each(t):
    import late, numpy
    return late.OFFSET + SCALE * random.random() + numpy.random.rand()
class Game:
    def __init__(self): self.prize = SCALE + random.random()
    def reset(self): self.luck = random.random()
    def step(self, text): return '', self.prize + self.luck, True
async def awaited(t):
    return random.random()
def listed(completions):
    return [random.random() for _ in completions]
";

#[test]
fn random_rewards_depend_on_the_seed_and_not_on_workers_ranks_or_resuming() {
    let scene = Scene::new();
    scene.write("p.rlhf", &[HEAD, RANDOM].concat());
    scene.write("draw.py", DRAW);
    scene.write("late.py", "import random\nOFFSET = random.random()\n");

    scene.train(&["p.rlhf", "--out", "whole"]);
    scene.train(&["p.rlhf", "--out", "other", "--seed", "1"]);
    scene.train(&["p.rlhf", "workers=4", "--ranks", "2", "--out", "parts", "--iterations", "1"]);
    scene.train(&["--resume", "parts"]);

    for name in ["game", "each", "awaited", "listed", "program"] {
        let [whole, other, parts] = ["whole", "other", "parts"].map(|run| curve(&scene, run, name));
        assert!(
            whole == parts && whole[0] != other[0] && whole[0] != whole[1],
            "{name}: {whole:?} {other:?} {parts:?}"
        );
    }
}

/// Each gap compares what a call has read with its value below `rows`.
const READ: &str = r#"
state calls: int = 0
reward hints(completions: text) -> float = python("read.py:hints")
reward length(t: text) -> float = python("read.py:length")
step over sums[B: 3], iterations: 4 {
  hinted = (number(answer) > mean(number(answer))) != ((calls + number(answer)) % 3 == 0)
  roll   = generate(policy, question + (if hinted then "!" else "")STALE)[G: 3, T: ..6]
  seen   = hints(roll.text)
  total  = sum(roll.logp, T)
  usual  = argmax(-abs(total - mean(total)), G)
  best   = pick(roll, G, usual)
  best_lp = logp(policy, best)
  all_lp = logp(policy, roll)
  said   = if max(len(roll, T)) + floor(sum(total)) % 2 > 6 then roll.text else question
  size   = length(said)
  steps  = split(roll, at: roll.logp < quantile(roll.logp, [B, G, T], 0.3))[S: ..3]
  sizes  = length(steps.text)
  centred = total - max(total)
  rows D = B where max(total, G) < 0ROUNDS
  train policy over D { minimize -mean(logp(policy, roll)) }
  next calls = calls + 1
  log prompt: max(abs(seen - (if hinted then 1 else 0))), picked: max(abs(sum(best_lp, T) - pick(sum(all_lp, T), G, usual)))
  log said: max(abs(size - chars(said))), steps: max(abs(sizes - chars(steps.text))), unread: std(total - centred)
}
"#;

#[test]
fn call_inputs_keep_their_values_with_the_rounds_and_stale_options() {
    let rounds = ", limit: 9, rounds: 3";
    let stale = ", stale: 0..2";
    for (stale, rounds, ranks) in [("", rounds, "1"), (stale, "", "1"), (stale, rounds, "2")] {
        let scene = Scene::new();
        scene.write("p.rlhf", &[HEAD, &READ.replace("STALE", stale).replace("ROUNDS", rounds)].concat());
        scene.write(
            "read.py",
            "length = len\ndef hints(prompts, completions): return [p.count('!') for p in prompts]\n",
        );
        scene.train(&["p.rlhf", "--out", "run", "--ranks", ranks]);
        for name in ["prompt", "picked", "said", "steps", "unread"] {
            let gaps = curve(&scene, "run", name);
            assert!(gaps.iter().all(|gap| *gap < 1e-4), "{stale}{rounds}: {name}: {gaps:?}");
        }
    }
}

#[test]
fn queued_batches_keep_their_states_after_an_unread_edit() {
    let scene = Scene::new();
    let step = r#"state visits: int[sums] = 0
step over sums[B: 2], iterations: 5 {
  roll = generate(policy, question + text(visits), stale: 2..2)[G: 2, T: ..4]
  train policy { minimize -mean(logp(policy, roll)) }
  next visits = visits + 1
}"#;
    scene.write("p.rlhf", &[HEAD, step].concat());

    let rows = |rest: &str| [1, 2].map(|n| format!("{{\"question\": \"{n}\", \"answer\": \"{n}\"{rest}}}\n")).concat();
    scene.write("sums.jsonl", &rows(""));
    scene.train(&["p.rlhf", "--out", "whole"]);
    scene.train(&["p.rlhf", "--out", "parts", "--iterations", "2"]);

    scene.write("sums.jsonl", &rows(r#", "remark": 1"#));
    scene.train(&["--resume", "parts"]);
    assert_eq!(scene.lines("parts/samples.jsonl"), scene.lines("whole/samples.jsonl"));
}

#[test]
fn queued_batches_are_redrawn_after_the_data_change() {
    let scene = Scene::new();
    let step = r#"step over sums[B: 2] where number(answer) % 2 == 0, iterations: 5 {
  roll = generate(policy, question, stale: 0..3)[G: 2, T: ..8]
  train policy { minimize -mean(logp(policy, roll)) }
  log odd: sum(number(answer) % 2)
}"#;
    scene.write("p.rlhf", &[HEAD, step].concat());

    let row = |n: usize| format!("{{\"question\": \"{n}\", \"answer\": \"{n}\"}}\n");
    scene.write("sums.jsonl", &String::from_iter((0..30).map(row)));
    scene.train(&["p.rlhf", "--out", "run", "--iterations", "1"]);

    scene.write("sums.jsonl", &String::from_iter((1..12).map(row)));
    scene.train(&["--resume", "run"]);
    assert_eq!(curve(&scene, "run", "odd"), [0.0; 5]);
}
