"""Several tasks in one run, with tiny models. `tasks.rs` starts these tests."""

import collections
import json
import os
import signal
import subprocess
import time
import unittest
from pathlib import Path

import rlhf
from compare import read_lines
from progress import REWARDS
from runs import ALGORITHMS, NEED_OTHER_ROWS, ROOT, TWO_TEACHERS, Scene, command, weights, write_rows

LETTERS = """
param limit: int = 5
param system: text = "be brief"
param stop: text[] = ["e"]
param eval_every: int = 2

data rows = jsonl("rows.jsonl") { question: text, answer: text }
data held = jsonl("held.jsonl") { question: text, answer: text }

reward checksum(response: text, answer: text) -> float = python("scores.py:checksum", timeout: 100, workers: 1)

fn prompt() = chat(question)
fn score(roll: rollout) = checksum(roll.text, answer)
fn final_answer(roll: rollout) = chars(roll.text) % 2
fn demonstration() = answer
fn hinted_prompt() = chat(question + answer)
"""
WORDS = """
param limit: int = 9

data rows = jsonl("rows.jsonl") { answer: int, words: text[] }

fn prompt() = chat("say " + join(words, " or "))
fn score(roll: rollout) = (chars(roll.text) + answer) % 3
fn final_answer(roll: rollout) = extract(roll.text, "[a-h]")
fn demonstration() = join(words, "")
fn hinted_prompt() = chat("say " + text(answer))
"""
GAME = """
param limit: int = 14
param eval_every: int = 3

data rows = jsonl("rows.jsonl") { word: text }
data held = jsonl("held.jsonl") { word: text }

env game(word: text) = python("scores.py:Game", turns: 3, timeout: 100, workers: 1)

fn prompt() = chat("guess")
fn sampling() = { with: game(word) }
fn final_answer(roll: rollout) = chars(roll.text) % 2

eval every eval_every over held {
  best = generate(policy, prompt, temperature: 0)[T: ..limit]
  log accuracy: mean(best.reward)
}
"""
CHECKSUM = """
def checksum(response, answer):
    assert answer.startswith("a"), "called for a row of another task"
    return sum(response.encode()) % 7
"""
ENVIRONMENT = """
class Game:
    def reset(self, word):
        assert word.startswith("w"), "started for a row of another task"

    def step(self, text):
        return "again", 100 + sum(text.encode()) % 5, False
"""
AGENT = """
import json, os, urllib.request

def quiet():
    headers = {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"], "Content-Type": "application/json"}
    body = json.dumps({"model": "m", "messages": [{"role": "user", "content": "say it"}]}).encode()
    request = urllib.request.Request(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body, headers)
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request).read()
"""
MIXED = "task=letters/letters.rlhf,game/game.rlhf"
SETTINGS = ["base=./model", "batch=3", "group=4", "lr=1e-3", "policy.optim.eps=1e-3"]
RUN = [*SETTINGS, "steps=4"]


class Tasks(Scene):
    """Each task has a folder of its own, in which its files have the same names as those of the others."""

    def setUp(self):
        super().setUp()
        for name, text, code in [("letters", LETTERS, CHECKSUM), ("words", WORDS, ""), ("game", GAME, ENVIRONMENT)]:
            Path(name).mkdir()
            Path(name, f"{name}.rlhf").write_text(text)
            Path(name, "scores.py").write_text(code)

        for file, rows in [("rows", range(20)), ("held", range(50, 54))]:
            write_rows(f"letters/{file}.jsonl", [{"question": f"what is {row}?", "answer": f"a{row}"} for row in rows])
            write_rows(f"game/{file}.jsonl", [{"word": f"w{row}"} for row in rows[:7]])
        write_rows("words/rows.jsonl", [{"answer": row, "words": ["a", f"b{row}"]} for row in range(10)])

    def assert_same_metrics(self, first, second, tolerance=0.0):
        lines = [read_lines(Path(run, "metrics.jsonl")) for run in (first, second)]
        for ours, expected in zip(*lines, strict=True):
            self.assertEqual(ours["metrics"].keys(), expected["metrics"].keys())
            for name, value in expected["metrics"].items():
                if value is None or tolerance == 0:
                    self.assertEqual(ours["metrics"][name], value, name)
                elif "drift" not in name:
                    self.assertAlmostEqual(ours["metrics"][name], value, delta=tolerance * (1 + abs(value)), msg=name)

    def refusal(self, *words):
        code, output = command("check", "grpo", "base=./model", *words, "--scripts", "--format=json")
        self.assertEqual(code, 1, output)
        return output


def samples(run):
    return read_lines(Path(run, "samples.jsonl"))


class Runs(Tasks):
    def test_each_task_keeps_its_prompt_limit_reward_environment_and_evaluation(self):
        run = self.train("grpo", MIXED, "mix=2,1", *RUN, "--inspect=1")
        for sample in samples("run"):
            if sample["prompt"][-1]["content"] == "guess":
                self.assertEqual(len(sample["prompt"]), 1)
                self.assertGreaterEqual(sample["reward"], 100)
            else:
                self.assertEqual(sample["prompt"][0], {"role": "system", "content": "be brief"})
                self.assertEqual(sample["reward"], sum(sample["response"].encode()) % 7)
                self.assertNotIn("e", sample["response"][:-1])

        responses = json.loads(Path("run/inspect-1-policy.json").read_text())["rollouts"][0]["responses"]
        longest = [max(each["length"] for each in responses if (each["row"] < 20) == side) for side in (True, False)]
        self.assertEqual(longest, [5, 14])

        for step in run.metrics:
            self.assertAlmostEqual(step["reward"], (2 * step["letters.reward"] + step["game.reward"]) / 3)
        evaluations = [line for line in read_lines(Path("run/metrics.jsonl")) if "policy.loss" not in line["metrics"]]
        for name, iterations in [("letters.held_reward", [0, 2, 4]), ("game.accuracy", [0, 3, 4])]:
            self.assertEqual([line["iteration"] for line in evaluations if name in line["metrics"]], iterations)

    def test_evaluations_are_those_of_each_task_alone(self):
        self.train("grpo", MIXED, *RUN, "--iterations=0", out="mixed")
        [mixed] = read_lines(Path("mixed/metrics.jsonl"))
        for task, metric in [("letters", "held_reward"), ("game", "accuracy")]:
            self.train("grpo", f"task={task}/{task}.rlhf", *RUN, "--iterations=0", out=f"{task}-alone")
            [alone] = read_lines(Path(f"{task}-alone/metrics.jsonl"))
            self.assertEqual(mixed["metrics"][f"{task}.{metric}"], alone["metrics"][metric])

    def test_shares_hold_and_a_small_task_is_repeated(self):
        tasks = "task=letters/letters.rlhf+words/words.rlhf"
        code, output = command("run", "rlvr", tasks, "mix=1:3", "base=./model", "batch=8", "steps=5", "--out=run")
        self.assertEqual(code, 0, output)
        self.assertIn("words: 75 % of the prompts, from 10 rows, each about 3 times", output)

        prompts = collections.Counter(sample["prompt"][-1]["content"] for sample in samples("run"))
        counts = [sorted(n for text, n in prompts.items() if text.startswith(word)) for word in ("what", "say")]
        self.assertEqual(counts, [[8] * 10, [3 * 8] * 10])

    def test_an_epoch_without_shares_has_every_row_once(self):
        self.train("grpo", MIXED, "base=./model", "batch=3", "group=2", "held=none", "epochs=1")
        rows = collections.Counter(sample["row"] for sample in samples("run"))
        self.assertEqual(list(rows.values()), [2] * 27)

    def test_numbers_are_the_same_on_three_ranks_of_which_two_have_no_episode(self):
        for name, options in [("plain", []), ("stale", ["async_grpo"])]:
            words = [*(options or ["grpo"]), MIXED, "mix=5,1", *RUN]
            self.train(*words, out=f"{name}-1")
            self.train(*words, "--layout=d3", out=f"{name}-3")
            self.assert_same_metrics(f"{name}-1", f"{name}-3", tolerance=1e-4)
        self.assertIn(
            None, [line["metrics"].get("game.reward", 0) for line in read_lines(Path("plain-1/metrics.jsonl"))]
        )

    def test_run_resumes_exactly_after_a_kill_and_keeps_the_split_of_each_task(self):
        words = ["grpo", MIXED, "mix=1,1", *SETTINGS, "steps=12", "held=0.3", "--threads=1"]
        whole = self.train(*words[:-1], out="whole")
        process = subprocess.Popen(
            [os.environ["RLHF_EXECUTABLE"], "run", *words, "--out=cut", "--quiet"], start_new_session=True
        )
        while not Path("cut/resume-state").exists() and process.poll() is None:
            time.sleep(0.005)
        os.killpg(process.pid, signal.SIGKILL)
        self.assertEqual(process.wait(), -signal.SIGKILL)

        # The rank outlives its launcher for a moment.
        while "still running" in (resumed := command("run", "--resume=cut", "--threads=1"))[1]:
            time.sleep(0.05)
        self.assertEqual(resumed[0], 0, resumed[1])
        self.assertTrue(weights(rlhf.load_run("cut")) == weights(whole))
        splits = json.loads(Path("cut/end-state/state.json").read_text())["task_splits"]
        self.assertNotEqual(splits["letters.held"], splits["game.held"])

    def test_settings_of_one_task_leave_the_others_alone(self):
        write_rows("mine.jsonl", [{"answer": row, "words": ["mine"]} for row in range(4)])
        tasks = "task=letters/letters.rlhf,words/words.rlhf"
        own = ["words.prompts=mine.jsonl", "words.system=hello", "words.score=reward.py:length", "letters.stop=none"]
        self.train("grpo", tasks, "mix=1,1", *RUN, *own)

        systems = {sample["prompt"][-1]["content"][:4]: sample["prompt"][0]["content"] for sample in samples("run")}
        self.assertEqual(systems, {"what": "be brief", "say ": "hello"})
        self.assertTrue(any("e" in sample["response"][:-1] for sample in samples("run") if sample["row"] < 20))
        own_rewards = {sample["reward"] for sample in samples("run") if sample["prompt"][-1]["content"] == "say mine"}
        self.assertEqual(own_rewards, {0, 1, 2})

    def test_plain_text_stays_plain_beside_a_chat(self):
        Path("words/words.rlhf").write_text(WORDS.replace('= chat("say " + join(words, " or "))', '= join(words, "+")'))
        self.train("grpo", "task=letters/letters.rlhf,words/words.rlhf", "mix=1,1", *RUN, "system=hi", "--inspect=1")
        responses = json.loads(Path("run/inspect-1-policy.json").read_text())["rollouts"][0]["responses"]
        for response in responses:
            self.assertRegex(response["context"], r"^a\+b\d$" if response["row"] >= 20 else r"^<\|im_start\|>s hi")

    def test_dapo_penalises_each_task_near_its_own_limit(self):
        self.train("dapo", "task=letters/letters.rlhf,words/words.rlhf", "mix=1,1", *RUN, "rounds=1", "--inspect=1")
        record = json.loads(Path("run/inspect-1-policy.json").read_text())
        values = {value["name"]: value["value"] for value in record["values"]}
        for response in record["rollouts"][0]["responses"]:
            row, sample = response["index"]
            limit = 5 if response["row"] < 20 else 9
            margin = 3 * limit / 9
            expected = max(-1, min(0, (limit - margin - response["length"]) / margin))
            self.assertAlmostEqual(values["s"][row][sample] - values["r"][row][sample], expected, places=5)

    def test_truncation_is_judged_by_the_limit_of_each_task(self):
        words = [
            "task=letters/letters.rlhf,words/words.rlhf",
            "mix=1,1",
            "letters.limit=3",
            "words.limit=90",
            "stop=none",
        ]
        code, output = command("run", "rlvr", *words, "base=./model", "batch=8", "steps=4", "lr=0", "--out=run")
        self.assertEqual(code, 0, output)
        self.assertIn("for `letters` were truncated at 3 tokens", output)
        self.assertIn("letters.limit=12", output)
        self.assertGreater(rlhf.load_run("run").metrics[0]["roll.truncated"], 0.2)

    def test_truncation_advice_leaves_the_limits_of_other_tasks(self):
        # The limit of `guess` is the largest here, and so also that of the whole call.
        words = ["task=sums,guess", "mix=1,1", "sums.limit=2", "held=none"]
        code, output = command("run", "rlvr", *words, "base=./model", "batch=8", "steps=2", "lr=0", "--out=run")
        self.assertEqual(code, 0, output)
        self.assertIn("for `guess` were truncated at 20 tokens", output)
        self.assertIn("`guess.limit=80`", output)

    def test_agent_without_rewards_plays_beside_an_environment_with_rewards(self):
        Path("words/scores.py").write_text(AGENT)
        agent = 'env quiet() = agent("scores.py:quiet", turns: 1, timeout: 100)\nfn sampling() = { with: quiet() }\n'
        Path("words/words.rlhf").write_text(WORDS + agent)
        [step] = self.train("grpo", "task=game/game.rlhf,words/words.rlhf", "mix=1,1", *SETTINGS, "steps=1").metrics
        self.assertGreaterEqual(step["game.reward"], 100)
        self.assertTrue(0 < step["words.reward"] <= 2)

    def test_python_and_sweeps_take_mixtures(self):
        tasks = ["letters/letters.rlhf", Path("game/game.rlhf")]
        settings = {"base": "./model", "batch": 3, "steps": 1}
        [step] = rlhf.run("grpo", task=tasks, mix=[1, 2], **settings, out="python").wait().metrics
        self.assertAlmostEqual(step["reward"], (step["letters.reward"] + 2 * step["game.reward"]) / 3)

        words = [f"{name}={value}" for name, value in settings.items()]
        code, output = command("sweep", "grpo", MIXED.replace(",", "+"), "mix=1:2,2:1", *words, "--out=sweep")
        self.assertEqual(code, 0, output)
        self.assertRegex(output, "letters.held_reward.*game.accuracy|game.accuracy.*letters.held_reward")
        self.assertEqual(len(list(Path("sweep").glob("**/metrics.jsonl"))), 2)


class Summaries(Tasks):
    def test_summary_and_report_name_the_task_that_got_worse(self):
        # Each reward follows the number of updates, so the two tasks change by known amounts.
        code = "def follow(response, trainer_state, weight):\n    return weight * trainer_state.global_step\n"
        Path("follow.py").write_text(code)
        for name, weight in [("up", 10), ("down", -1)]:
            write_rows(
                f"{name}.jsonl", [{"prompt": f"{name} {row}", "weight": weight * (row + 1)} for row in range(60)]
            )
            Path(f"{name}.rlhf").write_text(
                f'data rows = jsonl("{name}.jsonl") {{ prompt: text }}\nfn prompt() = chat(prompt)\n'
            )

        words = ["task=up.rlhf,down.rlhf", "score=follow.py:follow", "held=0.5", "limit=2", *SETTINGS, "steps=2"]
        code, output = command("run", "grpo", *words, "--out=run")
        self.assertEqual(code, 0, output)
        self.assertRegex(
            output, r"iterations in .*\n +task +trained .*\n +down .* held_reward .* -.*\n +up .* \+.* 30\n"
        )
        self.assertRegex(
            output, r"worse +the task `down` got worse: down.held_reward has changed by -[\d.]+ ± [\d.]+\n"
        )
        self.assertNotIn("the task `up` got worse", output)
        self.assertIn("over all tasks, whose scales may differ", output)

        self.assertEqual(command("report", "run")[0], 0)
        page = Path("run/report.html").read_text()
        self.assertRegex(page, r'(?s)</header>\s*<div class="tasks">.*>down</td>.*>up</td>.*</table>')
        self.assertIn("got worse", page)

    def test_table_has_the_share_that_was_trained(self) -> None:
        # Dynamic sampling drops the groups of `words`, whose rewards are all equal.
        Path("words/words.rlhf").write_text(WORDS.replace("% 3", "< 0"))
        words = ["dapo", "task=letters/letters.rlhf,words/words.rlhf", "mix=1,1", *SETTINGS, "steps=2", "held=none"]
        for ranks in (1, 2):
            code, output = command("run", *words, f"--ranks={ranks}", "--no-save", f"--out=run-{ranks}")
            self.assertEqual(code, 0, output)
            self.assertRegex(output, r"task +mix +trained .*\n +letters +50 % +100 % .*\n +words +50 % +0 % ")
            self.assertEqual({step["words.trained_share"] for step in rlhf.load_run(f"run-{ranks}").metrics}, {0})

    def test_summary_of_twenty_tasks_has_one_line_for_each(self) -> None:
        for task in range(20):
            write_rows(f"t{task}.jsonl", [{"prompt": f"{task} {row}"} for row in range(8)])
            Path(f"t{task}.rlhf").write_text(
                f'data rows = jsonl("t{task}.jsonl") {{ prompt: text }}\nfn prompt() = chat(prompt)\n'
                "fn score(roll: rollout) = chars(roll.text)\n"
            )
        tasks = "task=" + ",".join(f"t{task}.rlhf" for task in range(20))
        code, output = command(
            "run", "grpo", tasks, "held=0.5", "limit=2", *SETTINGS, "steps=2", "--no-save", "--out=run"
        )
        self.assertEqual(code, 0, output)

        summary = output[output.index("2 iterations in") :]
        self.assertLess(len(summary.splitlines()), 45, summary)
        self.assertEqual(summary.count("too few prompts"), 1, summary)


class Warnings(Tasks):
    def test_each_concern_names_its_task_wherever_that_stands(self) -> None:
        Path("rewards.py").write_text(REWARDS)
        write_rows("labels.jsonl", [{"prompt": f"is {row} late?", "answer": "yn"[row % 2]} for row in range(80)])
        Path("labels.rlhf").write_text('data rows = jsonl("labels.jsonl") { prompt: text, answer: text }\n')
        examples = {
            "R405": ["labels.score=rewards.py:never"],
            "R416": ["labels.score=rewards.py:never,rewards.py:checksum"],
            "R432": ["labels.score=rewards.py:inflating", "labels.measure=rewards.py:exact", "labels.held=0.4"],
        }

        for expected, settings in examples.items():
            for index, tasks in enumerate(["labels.rlhf,letters/letters.rlhf", "letters/letters.rlhf,labels.rlhf"]):
                with self.subTest(expected, tasks=tasks):
                    out = f"{expected}-{index}"
                    words = [f"task={tasks}", "mix=1,1", "base=./model", "batch=4", "limit=2", "steps=6", *settings]
                    code, output = command("run", "grpo", *words, "--no-save", "--threads=1", f"--out={out}")
                    self.assertEqual(code, 0, output)

                    found = [line for line in read_lines(Path(out, "diagnostics.jsonl")) if "task" in line]
                    self.assertEqual([(line["code"], line["task"]) for line in found], [(expected, "labels")], output)
                    self.assertRegex(output, f"\n +labels .* {expected}\n")
                    self.assertRegex(output, f"warning +{expected} after iteration .: task `labels`: ")


class Refusals(Tasks):
    def test_check_reads_the_rows_of_every_task(self):
        self.assertEqual(command("check", "grpo", "base=./model", MIXED)[0], 0)
        write_rows("game/rows.jsonl", [{"wort": "w"}] * 8)
        self.assertIn("D301", self.refusal(MIXED))

    def test_mistakes_in_a_mixture_name_a_way_out(self):
        Path("hot.rlhf").write_text(
            WORDS.replace("rows.jsonl", "words/rows.jsonl") + "fn sampling() = { temperature: 2 }\n"
        )
        Path("silent.rlhf").write_text(
            'data rows = jsonl("game/rows.jsonl") { word: text }\nfn prompt() = chat(word)\n'
        )
        for words, expected in [
            ([MIXED, "mix=1"], "one share for each of the 2 tasks"),
            ([MIXED, "mix=0,0"], "at least one share is above 0"),
            (["mix=1,1"], "shares of several tasks"),
            (["task=sums,sums"], "the name `sums` is taken"),
            (["task=sums,gues"], "a similar one: `guess`"),
            (["task=sums,"], "an empty entry"),
            ([MIXED, "prompts=mine.csv"], "letters.prompts=FILE"),
            ([MIXED, "game.lr=1"], "a setting of the whole run"),
            ([MIXED, "game.limt=1"], "nor a param or an item of the task `game`"),
            (["task=sums,hot.rlhf"], "differ in `temperature:`"),
            (["task=guess,silent.rlhf"], "needs `score`"),
        ]:
            with self.subTest(words):
                self.assertIn(expected, self.refusal(*words))

    def test_what_a_mixture_would_get_wrong_is_refused(self):
        Path("words/words.rlhf").write_text(WORDS.replace("answer) % 3", "answer) - mean(chars(roll.text))"))
        self.assertIn("the task `words` compares rows", self.refusal("task=sums,words/words.rlhf"))

        grpo = (ROOT / "algorithms/grpo.rlhf").read_text()
        for old, new, expected in [
            ("[B: batch]", "[B: batch] weight 1", "`mix=` cannot give their shares"),
            ("  r    = score(roll)", "  best = pick(roll, G, 0)\n  r = score(roll) - best.limit", "write `roll.limit`"),
        ]:
            Path("mine.rlhf").write_text(grpo.replace(old, new))
            self.assertIn(expected, command("check", "mine.rlhf", "base=./model", MIXED, "mix=1,1", "--format=json")[1])

    def test_sampling_options_of_a_later_task_are_reviewed(self):
        self.assertIn("M104", command("check", "grpo", "base=./model", MIXED, "game.top_p=0.7")[1])

    def test_check_says_which_task_decides_a_setting_of_the_whole_run(self):
        code, output = command("check", "grpo", "base=./model", "task=sums,guess", "--format=json")
        self.assertEqual(code, 0, output)
        self.assertIn("the run has `steps=30` from `sums`, although `guess` sets it to 16", output)
        self.assertNotIn("L019", command("check", "grpo", "base=./model", "task=sums,guess", "steps=3")[1])


class EveryAlgorithm(Tasks):
    def try_all(self, tasks, left_out):
        self.train_reward_model()
        settings = ["base=./model", "batch=4", "steps=1", "held=none", "mix=1,1", tasks]
        untrained = weights(self.train("grpo", *settings, "lr=0", out="untrained"))
        self.train("grpo", *settings, "lr=1e-2", out="teacher")
        extra = {"distill": ["teacher_at=teacher/policy"], "best_of_n": ["judge_at=rm/judge"]}
        extra["multi_distill"] = [*TWO_TEACHERS, "subject=letters"]

        for name in sorted(set(ALGORITHMS) - left_out):
            with self.subTest(name):
                run = self.train(name, *settings, *extra.get(name, []), out=f"run-{name}")
                self.assertTrue(name == "best_of_n" or weights(run) != untrained, "the weights have not changed")

    def test_algorithms_train_on_two_tasks_of_one_turn(self):
        needs_other_rows = set(NEED_OTHER_ROWS) - {"opsd", "hpt", "prefix_rft"}
        self.try_all("task=letters/letters.rlhf,words/words.rlhf", {*needs_other_rows, "guess", "retry", "gigpo"})

    def test_algorithms_train_on_a_task_of_one_turn_and_an_environment(self):
        # These two continue responses, which they cannot do with an episode in any run.
        self.try_all(MIXED, {*NEED_OTHER_ROWS, "treepo", "vineppo"})


if __name__ == "__main__":
    unittest.main()
