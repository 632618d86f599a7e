"""What the results, failures and settings of a user's reward mean for a run. `tasks.rs` starts these tests."""

import json
import math
import os
import statistics
import unittest
from pathlib import Path
from unittest import mock

from files import replace_last_tokens
from runs import ALGORITHMS, NEED_AN_ENVIRONMENT, NEED_OTHER_ROWS, ROOT, SMALL, Scene, command

REWARDS = """
import os

def cycle(completions, scores, **kwargs):
    return [scores[at % len(scores)] for at in range(len(completions))]

def first(completions, **kwargs):
    return cycle(completions, [3, None, -1, None, None, 2, None, None, None, None, None, None, 1, 2, 4, 8])

def second(completions, **kwargs):
    return cycle(completions, [1, 4] + [float("nan")] * 14)

def mixed(response, offset=0):
    checksum = sum(response.encode()) % 7
    return None if checksum < 2 else checksum + offset

def shifted(response):
    return mixed(response, 8)

def never(response):
    return None

def late(response, trainer_state):
    return None if trainer_state.global_step == 1 else len(response)

def fragile(completions, prompt, trainer_state, **kwargs):
    if trainer_state.global_step == 1 and vars(fragile).setdefault("bad", prompt[0]) in prompt:
        raise ValueError("cannot parse")
    return cycle(completions, [1, 2])

def setting(response):
    os.environ.pop("UNREAD_TOKEN", None)
    return float(os.getenv("PASS_REWARD", 1)) * len(os.getenv("GRADER_KEY", "1"))

def length(full_response):
    return len(full_response)

def thinking(final_response, full_response):
    return final_response == "" and full_response.startswith("<think>")

def misnamed(response):
    return {"reward": 1}

class Game:
    def reset(self):
        pass

    def step(self, text):
        return "", setting(text), True

def agent():
    return setting("")
"""
# The scores of `first` and half of `second`, by group.
GROUPS = [[3.5, 2, -1, None], [None, 2, None, None], [None] * 4, [1, 2, 4, 8]]
TASK = [*SMALL, "prompts=mine.csv", "steps=1"]
UNSCORED = "score.unscored=true"


class Rewards(Scene):
    def setUp(self):
        super().setUp()
        Path("reward.py").write_text(REWARDS)

    def warnings(self, code, *words):
        """A run's diagnostics with this code."""
        status, output = command("run", *words, "--threads=1", "--no-save", "--json")
        self.assertEqual(status, 0, output)
        return [
            line for line in output.splitlines() if f'"{code}"' in line and json.loads(line)["event"] == "diagnostic"
        ]


class Unscored(Rewards):
    def test_baselines_are_those_of_the_scored_responses(self):
        groups = [[score for score in group if score is not None] for group in GROUPS]
        scores = [score for group in groups for score in group]
        compared = [(score, group) for group in groups if len(group) > 1 for score in group]
        expected = {
            "mean(r)": statistics.mean(scores),
            "std(r)": statistics.stdev(scores),
            "var(r, biased: true)": statistics.pvariance(scores),
            "quantile(r, [B, G], 0.25)": statistics.quantiles(scores, method="inclusive")[0],
            "count(r)": len(scores),
            "mean(min(r, G))": statistics.mean(min(group) for group in groups if group),
            "mean(sum(at_last(r, T), T))": statistics.mean(scores),
            "max(mean(r, [B, G], by: index(G) < 9))": statistics.mean(scores),
            "sum(abs(adv))": sum(
                abs(x - statistics.mean(group)) / (statistics.stdev(group) + 1e-4) for x, group in compared
            ),
            "sum(abs(rloo(r, G)))": sum(abs(x - (sum(group) - x) / (len(group) - 1)) for x, group in compared),
            "sum(abs(opo(r, 1 + 0 * len(roll, T), G)))": sum(abs(x - statistics.mean(group)) for x, group in compared),
            "sum(pass_at_k(r, G, scale: 0))": (3.5 - 2) + (8 - 4),
        }
        logs = "".join(f"log m{at}: {formula}\n" for at, formula in enumerate(expected))
        program = (
            (ROOT / "algorithms/rlvr.rlhf")
            .read_text()
            .replace("{ group_relative", "{ group_relative, opo, pass_at_k, rloo")
        )
        Path("mine.rlhf").write_text(program.replace("log reward:", logs + "log reward:"))

        metrics = self.train(
            "mine.rlhf", *TASK, "group=4", "score=reward.py:first,reward.py:second", "weights=1,0.5"
        ).metrics[0]
        for at, (formula, value) in enumerate(expected.items()):
            self.assertAlmostEqual(metrics[f"m{at}"], value, msg=formula)
        self.assertEqual((metrics["first/unscored"], metrics["first/failed"]), (9 / 16, 0))

    def test_masks_hide_no_nan_of_a_scored_batch(self):
        program = (ROOT / "algorithms/rlvr.rlhf").read_text()
        Path("mine.rlhf").write_text(program.replace("group_relative(r, G)", "group_relative(sqrt(r - 2), G)"))
        self.assertIn("R401", command("run", "mine.rlhf", *TASK, "score=reward.py:fragile", "--threads=1")[1])

    def test_nan_beside_an_unscored_response_is_named(self):
        program = (ROOT / "algorithms/rlvr.rlhf").read_text()
        for score, count in [("sqrt(r)", 1), ("if r < 0 then 0 else sqrt(r)", 0)]:
            Path("mine.rlhf").write_text(program.replace("group_relative(r, G)", f"group_relative({score}, G)"))
            warnings = self.warnings("R401", "mine.rlhf", *TASK, "group=4", "score=reward.py:first")
            self.assertEqual(["`sqrt(r)` is NaN at response 3" in warning for warning in warnings], [True] * count)

    def test_nan_of_an_update_beside_an_unscored_response_is_named(self):
        program = (ROOT / "algorithms/rlvr.rlhf").read_text()
        for score, count in [("r", 1), ("abs(r)", 0)]:
            term = f"mean(logp(policy, roll) * sqrt({score} * stop(exp(logp(policy, roll)))))"
            Path("mine.rlhf").write_text(program.replace("with_kl(loss, roll)", f"with_kl(loss - {term}, roll)"))
            warnings = self.warnings("R401", "mine.rlhf", *TASK, "group=4", "score=reward.py:first", "--ranks=2")
            self.assertEqual(["count as unscored: `sqrt(r *" in warning for warning in warnings], [True] * count)

    def test_second_signals_leave_out_the_same_responses(self):
        for name, signal, task in [("gdpo", "ends", "prompts=mine.csv"), ("gigpo", "ret", "task=game.rlhf")]:
            run = self.train(name, *SMALL, task, "steps=1", "group=4", "score=reward.py:first", "--inspect=1", out=name)
            is_missing = {
                (math.isnan(row["r"]), math.isnan(row[signal])) for row in run.batches[0].responses if "r" in row
            }
            self.assertEqual(is_missing, {(False, False), (True, True)})


class EdgeCases(Rewards):
    def write_program(self, replacements):
        program = (ROOT / "algorithms/rlvr.rlhf").read_text()
        for old, new in replacements.items():
            self.assertIn(old, program)
            program = program.replace(old, new)
        Path("mine.rlhf").write_text(program)

    def test_none_of_the_only_function_saves_and_stops_until_a_setting_explains_it(self):
        words = [*SMALL, "prompts=mine.csv", "steps=2", "score=reward.py:late", "--threads=1", "--out=stopped"]
        status, output = command("run", "rlvr", *words, "--json")
        self.assertEqual(status, 1, output)
        self.assertRegex(output, "R403.*`score.otherwise=0`.*`score.unscored=true`")

        self.assertEqual(self.train("--from=stopped", UNSCORED).metrics[-1]["score/unscored"], 1)

    def test_otherwise_of_the_run_replaces_none(self):
        metrics = self.train("rlvr", *TASK, "score=reward.py:never", "score.otherwise=-2").metrics[0]
        self.assertEqual((metrics["reward"], metrics["score/failed"]), (-2, 0))

    def test_none_hides_no_nan_of_a_state_that_reads_no_score(self):
        for value, is_refused in [("sqrt(level - 2)", True), ("mean(r)", False)]:
            self.write_program(
                {
                    "step over": "state level: float = 1\nstep over",
                    "log reward:": f"next level = {value}\nlog level: level, reward:",
                }
            )
            status, output = command(
                "run", "mine.rlhf", *TASK, "score=reward.py:never", UNSCORED, "--threads=1", "--no-save"
            )
            self.assertEqual((status != 0, "R401" in output), (is_refused, is_refused), output)

    def test_division_by_an_unscored_value_has_a_finite_gradient(self):
        self.write_program(
            {"with_kl(loss, roll)": "with_kl(loss - mean(exp(logp(policy, roll) - roll.logp) / r), roll)"}
        )
        run = self.train("mine.rlhf", *TASK, "score=reward.py:mixed", UNSCORED)
        self.assertGreater(run.metrics[0]["policy.grad_norm"], 0)

    def test_explicit_argument_reaches_a_parameter_named_full_response(self):
        for columns in ("false", "true"):
            reward = (
                f'reward size(response: text) -> float = python("reward.py:length", timeout: 100, columns: {columns})'
            )
            log = 'sizes = size("abc" + roll.text)\nlog added: mean(sizes - chars(roll.text)), reward:'
            self.write_program({"step over": f"{reward}\nstep over", "log reward:": log})
            self.assertEqual(
                self.train("mine.rlhf", *TASK, "score=reward.py:mixed", UNSCORED, out=columns).metrics[0]["added"], 3
            )

    def test_continuation_stays_in_the_thought_that_the_template_opened(self):
        replace_last_tokens(Path("model"), ["<think>"])
        turns = "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>{% endfor %}"
        Path("model/chat_template.jinja").write_text(
            turns + "{% if add_generation_prompt %}<|im_start|>assistant\n<think>{% endif %}"
        )

        Path("mine.rlhf").write_text(
            (ROOT / "algorithms/vineppo.rlhf").read_text().replace("  log ", "  log continued: min(v), ", 1)
        )
        self.assertEqual(self.train("mine.rlhf", *TASK, "score=reward.py:thinking").metrics[0]["continued"], 1)

    def test_other_rewards_count_in_a_group_on_which_one_fails(self):
        scores = "score=reward.py:fragile,reward.py:setting"
        [warning] = self.warnings("R403", "rlvr", *SMALL, "prompts=mine.csv", "steps=2", scores)
        self.assertIn("get no score from it, though any other rewards still count", warning)

    def test_code_missing_from_a_response_is_not_an_installation_error(self):
        checks = [
            ("star", "from empty import *\nadd(1, 2)", False),
            ("executed", "exec('x = 1', globals())\nsolve()", False),
            ("unwritten", "import solution", False),
            ("test_calculator", "import calculator", False),
            ("misspelled", "exec('x = 1', {})\nsolve()", True),
            ("uninstalled", "import absent_checker", True),
        ]
        two_responses = [
            "base=./model",
            "prompts=mine.csv",
            "steps=1",
            "batch=1",
            "group=2",
            "limit=8",
            "score=reward.py:length",
        ]
        Path("empty.py").touch()
        for module, code, is_broken in checks:
            Path(f"{module}.py").write_text(code)
            Path(f"run_{module}.py").write_text(f"def score(response):\n    import {module}")
            for source in (f'python("run_{module}.py:score"', f'command("python3 {module}.py"'):
                reward = f"reward passed(response: text) -> float = {source}, timeout: 100, otherwise: 0, workers: 1)"
                self.write_program(
                    {"step over": f"{reward}\nstep over", "score(roll)": "score(roll) + passed(roll.text)"}
                )
                _, output = command("run", "mine.rlhf", *two_responses, "--threads=1", "--no-save")
                self.assertIn("`passed` failed", output)
                self.assertEqual("no response has caused this" in output, is_broken, output)


class EveryAlgorithmUnscored(Rewards):
    def gradient_norms(self, name, reward, *words):
        score = [f"score=reward.py:{reward}", UNSCORED]
        run = self.train(name, *TASK, "lr=0", *score, *words, out=f"{name}-{reward}-{len(words)}")
        self.assertNotIn("R401", [diagnostic["code"] for diagnostic in run.diagnostics])
        return [norm or 0 for metric, norm in run.metrics[0].items() if metric.endswith(".grad_norm")]

    def test_unscored_responses_have_no_advantage_and_are_in_no_baseline(self):
        without_advantages = {"best_of_n", "distill", "multi_distill", "ttrl"}
        with_entropy_bonus = {"digits", "family"}
        others = {*NEED_OTHER_ROWS, *NEED_AN_ENVIRONMENT, *without_advantages, *with_entropy_bonus}
        for name in sorted(set(ALGORITHMS) - others):
            with self.subTest(name):
                self.assertLess(max(self.gradient_norms(name, "never")), 1e-6)

                # A baseline that counted None as any number would notice the shift.
                words = ["lambda=1"] if name == "ppo" else []
                mixed, shifted = (self.gradient_norms(name, reward, *words)[0] for reward in ("mixed", "shifted"))
                self.assertGreater(mixed, 0)
                self.assertAlmostEqual(shifted / mixed, 1, places=4)

    def test_ranks_agree_on_masked_tokens(self):
        alone = self.gradient_norms("ppo", "mixed")
        for expected, norm in zip(alone, self.gradient_norms("ppo", "mixed", "--ranks=2"), strict=True):
            self.assertAlmostEqual(norm / expected, 1, places=4)


class Diagnostics(Rewards):
    def test_reward_failure_leaves_one_group_unscored_and_is_counted(self):
        _, output = command(
            "run", "rlvr", *SMALL, "prompts=mine.csv", "steps=4", "score=reward.py:fragile", "--threads=1"
        )
        self.assertRegex(output, r"score/failed +6.25 % in total  \(in 1 of 4 iterations\)")
        self.assertRegex(output, r"score/unscored +6.25 %")
        self.assertNotIn("R416", output)

    def test_constant_reward_is_named_beside_one_that_varies(self):
        [warning] = self.warnings("R416", "rlvr", *TASK, "score=reward.py:fragile,reward.py:setting")
        self.assertIn("`setting` never varies: it has given 1", warning)

    @mock.patch.dict(os.environ, PASS_REWARD="5", GRADER_KEY="key", UNREAD_TOKEN="token")
    def test_hidden_variable_stops_the_run_and_the_advice_passes_it(self):
        Path("agent.rlhf").write_text(
            Path("game.rlhf")
            .read_text()
            .replace('python("reward.py:Game"', 'agent("reward.py:agent"')
            .replace("fn prompt", "// ")
        )
        for task in (["prompts=mine.csv", "score=reward.py:setting"], ["task=game.rlhf"], ["task=agent.rlhf"]):
            status, output = command("run", "rlvr", *SMALL, "steps=1", "group=2", *task, "--threads=1", "--no-save")
            self.assertEqual(status, 1, output)
            self.assertRegex(output, r"(?s)R417.*reads `GRADER_KEY`")

        run = self.train("rlvr", *TASK, "score=reward.py:setting", 'score.env=["GRADER_KEY"]')
        self.assertEqual(run.metrics[0]["reward"], 15)

    def test_check_refuses_a_dict_without_a_score(self):
        status, output = command("check", "rlvr", *TASK, "score=reward.py:misnamed", "--format=json")
        self.assertEqual(status, 1)
        self.assertIn("a dict needs the key `score`", output)


if __name__ == "__main__":
    unittest.main()
