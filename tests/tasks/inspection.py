"""`--inspect`, `assert`, and the evidence of numbers that are not finite. `tasks.rs` starts these tests."""

import json
import math
import os
import re
import statistics
import unittest
from pathlib import Path
from unittest import mock

import rlhf
from records import differences
from runs import ROOT, SMALL, Scene, command, weights, write_rows

TASK = [*SMALL, "prompts=mine.csv", "score=reward.py:checksum", "steps=2", "lr=1e-2"]
PROGRAM = """
param limit: int = 6
data numbered = jsonl("numbered.jsonl") {{ question: text, number: float }}
model policy = causal("./model", optim: adamw(lr: 1e-3))
{items}
step over numbered[B: 6], iterations: 1 {{
  roll = generate(policy, chat(question), min_tokens: 3)[G: 3, T: ..limit]
  r = chars(roll.text) + index(G)
  adv = r - mean(r, G)
  {step}
  train policy{options} {{
    lp = logp(policy, roll)
    {train}
    minimize -mean(lp * adv) {term}
  }}
  {after}
}}
"""


class Inspection(Scene):
    def write_program(self, **parts):
        """`number` is the row's own, from 1."""
        write_rows("numbered.jsonl", [{"question": f"what is {row}?", "number": row} for row in range(1, 7)])
        empty = dict.fromkeys(["items", "step", "options", "train", "term", "after"], "")
        Path("mine.rlhf").write_text(PROGRAM.format_map(empty | parts))

    def failure(self, *words, **parts):
        """The error of a run, and its record."""
        self.write_program(**parts)
        out = f"run-{len(os.listdir())}"
        status, output = command("run", "mine.rlhf", *words, "--threads=1", f"--out={out}")
        self.assertEqual(status, 1, output)
        self.assertIn(f"{out}/failure-1", output)

        run = rlhf.load_run(out)
        [error] = [diagnostic for diagnostic in run.diagnostics if diagnostic["level"] == "error"]
        return error, run.batches[-1]

    def evaluate(self, batch, *words):
        status, output = command("eval", "--batch", str(batch.path), *words)
        self.assertEqual(status, 0, output)
        return json.loads(output)


class Records(Inspection):
    def test_inspect_changes_no_weight_and_agrees_on_three_ranks(self):
        inspected = self.train("ppo", *TASK, "--inspect=1,2")
        self.assertEqual(weights(inspected), weights(self.train("ppo", *TASK, out="plain")))
        self.assertEqual([batch.record["model"] for batch in inspected.batches], ["critic", "policy"] * 2)

        sharded = self.train("ppo", *TASK, "--inspect=1", "--ranks=3", "--iterations=1", out="sharded")
        for alone, together in zip(inspected.batches[:2], sharded.batches, strict=True):
            self.assertEqual(list(differences(alone.record, together.record)), [])

    def test_eval_reproduces_the_loss_and_its_gradients(self):
        run = self.train("grpo", *TASK, "beta=0.5", "--inspect=2")
        [batch] = run.batches
        loss = "mean(mean(beta * k3(lp, ref) - clipped(exp(lp - roll.logp), adv, clip), T), [B, G])"

        result = self.evaluate(batch, loss, "--grad=lp")
        self.assertAlmostEqual(result["value"], run.metrics[1]["policy.loss"])
        self.assertEqual(list(differences(result["grad"], self.evaluate(batch, "-roll.push"))), [])
        self.assertAlmostEqual(self.evaluate(batch, loss, "beta=0"), batch.record["terms"][2]["value"])
        self.assertEqual(self.evaluate(batch, "sum(len(roll, T))"), len(batch.tokens))

    def test_eval_has_the_runs_iteration_states_and_unscored_responses(self):
        Path("some.py").write_text(
            "def score(completions, **_):\n    return [at % 3 or None for at in range(len(completions))]"
        )
        items = "state level: float = 3\nfn weight() -> float = level * warmup(1, 4)\nstep over"
        program = (ROOT / "algorithms/rlvr.rlhf").read_text().replace("step over", items)
        Path("mine.rlhf").write_text(
            program.replace(
                "log reward", "_root = sqrt(index(G) - 1)\nnext level = level + 1\nlog weight: weight(), reward"
            )
        )

        run = self.train("mine.rlhf", *SMALL, "prompts=mine.csv", "score=some.py:score", "steps=2", "--inspect=2")
        [batch] = run.batches
        loss = self.evaluate(batch, "-mean(clipped(exp(logp(policy, roll) - roll.logp), group_relative(r, G)))")
        self.assertAlmostEqual(loss, run.metrics[1]["policy.loss"])
        self.assertEqual(self.evaluate(batch, "weight()"), 2)
        self.assertIsNone(self.evaluate(batch, "mean(_root)"))

    def test_each_rollout_has_its_own_reward_and_computed_rows(self):
        step = (
            "other = generate(policy, question)[G, U: ..3]\nsize = 100 + chars(other.text)\nrows D = B where number > 2"
        )
        train = "total = sum(logp(policy, other), U)"
        self.write_program(step=step, train=train, term="- mean(total * size, [D, G])", after="log reward: mean(r)")
        run = self.train("mine.rlhf", "--inspect=1")

        self.assertEqual(
            {(sample["call"], sample["reward"] >= 100) for sample in run.samples}, {("roll", False), ("other", True)}
        )
        self.assertEqual({row["number"] for row in run.batches[0].responses if math.isnan(row["total"])}, {1, 2})

    def test_terminal_marks_gradients_and_values_of_other_rollouts(self):
        step = "other = generate(policy, question)[G, U: ..3]\nsize = chars(other.text)\nlog size: mean(size)"
        self.write_program(step=step, train="_live = exp(lp)\n_fixed = stop(_live)")
        _, output = command("run", "mine.rlhf", "--inspect=1", "--threads=1", "--no-save")
        self.assertRegex(output, r"_live\* +_fixed +push")
        self.assertIn("Not computed from `roll`: `size` (from `other`).", output)

    def test_pooled_column_is_recorded_beside_its_binding(self):
        first, second = self.train("replay_grpo", *TASK, "--inspect=1,2").batches
        self.assertIn(second.values["buffer.adv"][0], first.values["adv"])

    def test_unused_text_that_outgrows_a_record_is_not_computed_further(self):
        doublings = [f"_text{n + 1} = _text{n} + _text{n}" for n in range(18)]
        self.write_program(step="\n".join([f'_text0 = roll.text + "{"x" * 100}"', *doublings]))

        [batch] = self.train("mine.rlhf", "--inspect=1", "--ranks=2").batches
        reasons = {value["name"]: value["reason"] for value in batch.record["omitted"]}
        self.assertEqual(reasons["_text15"], "its texts are too long")
        self.assertEqual(reasons["_text17"], "it reads a binding that has failed")

    def test_unused_bindings_are_recorded_or_named(self):
        self.write_program(
            step="_centred = number - mean(number)\n_entropy = entropy(policy, roll)\n_infinite = 1 / (number - number)",
            options=", minibatch: 2",
            train="_product = _centred * exp(lp)",
            after="later = 2 * r\nlog later: mean(later + number)",
        )
        run = self.train("mine.rlhf", "--inspect=1,9")
        [batch] = run.batches
        self.assertEqual([value["name"] for value in batch.record["omitted"]], ["_entropy"])
        self.assertIn("`--inspect 9` has no effect", str(run.diagnostics))

        self.assertEqual(len(batch.responses), 6)
        for token in batch.tokens:
            self.assertAlmostEqual(token["_product"], (token["row"] + 1 - 3.5) * math.exp(token["lp"]))
            self.assertEqual((token["later"], token["_infinite"]), (2 * token["r"], math.inf))

    def test_secret_is_masked_across_its_tokens(self):
        secret = "xv7zw3ty5yu2ir4ab6"
        write_rows("demos.jsonl", [{"prompt": f"say {secret}", "completion": f"it is {secret}."}] * 4)
        with mock.patch.dict(os.environ, JUDGE_API_KEY=secret):
            [batch] = self.train(
                "sft", "base=./model", "demos=demos.jsonl", "batch=2", "steps=1", "--inspect=1"
            ).batches

        self.assertIn(f"it is {'*' * len(secret)}.", batch.responses[0]["text"])
        self.assertEqual({token["id"] for token in batch.tokens if "*" in token["token"]}, {None})
        self.assertNotIn(secret, batch.path.read_text())


class Failures(Inspection):
    def test_nan_in_an_untaken_branch_is_not_blamed(self):
        step = "root = sqrt(number - 3)\nsafe = if number >= 3 then root else 0\nweight = safe + (number - 5) / (5 - number)"
        for ranks in 1, 3:
            error, batch = self.failure(
                f"--ranks={ranks}", step=step, options=", minibatch: 2", term="- mean(lp * weight)"
            )
            self.assertIn("`(number - 5) / (5 - number)` is NaN at row 5, where `number - 5` is 0", error["message"])
            self.assertEqual({row["number"] for row in batch.responses if math.isnan(row["weight"])}, {5})

    def test_infinite_derivative_is_named_at_its_token(self):
        train = "gap = lp - stop(lp) + abs(number - 4) + abs(index(G) - 1) + abs(index(T) - 2)"
        for ranks in 1, 3:
            error, batch = self.failure(f"--ranks={ranks}", train=train, term="+ mean(gap * gap + sqrt(gap))")
            self.assertRegex(error["message"], r"gradient through `sqrt\(.* is inf at token 3 of response 2 of row 4")
            [token] = [token for token in batch.tokens if not math.isfinite(token["push"])]
            self.assertEqual((token["row"], token["sample"], token["position"]), (3, 1, 2))

    def test_state_that_is_not_finite_has_a_record(self):
        error, batch = self.failure(items="state level: float = 1", after="next level = level + mean(log(number - 1))")
        self.assertIn("`log(number - 1)` is -inf at row 1", error["message"])
        self.assertEqual(batch.values["level"], 1)

    def test_assert_after_train_stops_before_the_update(self):
        error, batch = self.failure("--ranks=2", after='assert all(r >= 0 and number != 2), "no second row"')
        self.assertEqual(error["message"], "iteration 1: assertion failed at row 2: no second row, where `number` is 2")
        self.assertEqual((error["code"], batch.record["update"], len(batch.responses)), ("R430", None, 18))

    def test_assert_in_train_checks_every_update(self):
        train = "assert abs(lp - roll.logp) < 1e-4"
        error, batch = self.failure("--skip-non-finite=5", options=", epochs: 2", train=train)
        self.assertEqual((error["code"], batch.record["update"]), ("R430", 2))
        self.assertIn("some updates of iteration 1", str(rlhf.load_run(batch.path.parent).diagnostics))
        self.assertGreater(statistics.mean(abs(token["lp"] - token["roll.logp"]) for token in batch.tokens), 1e-4)

    def test_skipping_a_nan_skips_no_assertion(self):
        error, _ = self.failure("--skip-non-finite=5", train="assert number > 1", term="- mean(lp * log(number - 1))")
        self.assertEqual(error["code"], "R430")

    def test_abridged_formula_has_no_part_of_a_secret(self):
        step = 'assert chars(question + "a text that fills the line up" + api_key) < 0'
        error, batch = self.failure(
            "api_key=xv7zw3ty5yu2ir4ab6xv7zw3ty5yu2ir4ab7", items="param api_key: text", step=step
        )
        self.assertIn("***", error["message"])
        self.assertNotIn("xv7", batch.path.read_text())

    def test_terminal_shows_the_response_at_fault_in_a_large_group(self):
        self.write_program(step="assert r < 0 or index(G) != 20")
        Path("mine.rlhf").write_text(Path("mine.rlhf").read_text().replace("G: 3", "G: 40"))
        self.assertRegex(command("run", "mine.rlhf", "--threads=1")[1], r"(?s)\n21 .*at response 21")

    def test_assert_on_params_fails_in_check(self):
        self.write_program(step="assert limit < 8")
        self.assertEqual(command("check", "mine.rlhf")[0], 0)
        self.assertIn("assertion failed: `limit < 8`", command("check", "mine.rlhf", "limit=8")[1])


class LongResponses(Inspection):
    def test_record_is_truncated_and_its_means_are_not(self):
        write_rows("long.jsonl", [{"text": "1 2 " * 4000}] * 4)
        configuration = Path("model/config.json")
        configuration.write_text(
            json.dumps(json.loads(configuration.read_text()) | {"max_position_embeddings": 20_000})
        )
        bindings = "".join(f"_value{number} = -(index(T) + {number}) / 7e9\n" for number in range(190))
        Path("mine.rlhf").write_text(f"""
            data long = jsonl("long.jsonl") {{ text: text }}
            model policy = causal("./model")
            step over long[B: 4], iterations: 1 {{
              given = answer("say", text)[T: ..16000]
              {bindings}
              log length: mean(len(given, T))
            }}""")

        [batch] = self.train("mine.rlhf", "--inspect=1").batches
        [response] = batch.responses
        self.assertLess(batch.path.stat().st_size, 50e6)
        self.assertEqual((response["length"], len(response["text"])), (16_000, batch.record["token_limit"]))
        self.assertAlmostEqual(response["_value0"] * -7e9, 7999.5)


class Guide(Inspection):
    def test_commands_find_the_mistake_and_its_correction(self):
        page = (ROOT / "docs/guides/debugging.md").read_text()
        program = re.search(r"name=brief\n(.*?)```", page, re.DOTALL)[1]
        assertion = re.search(r"^\+(.*\n)", page, re.MULTILINE)[1]
        words = ["brief.rlhf", "base=./model", "held=none", "--iterations=1"]
        Path("brief.rlhf").write_text(program)
        [batch] = self.train(*words, "--inspect=1").batches

        rewards, pushes, corrected = (self.evaluate(batch, text) for text in re.findall(r"\$ rlhf eval .*'(.*)'", page))
        unsolved = [row for row, group in enumerate(rewards) if not any(group)]
        self.assertGreater(max(pushes[row] for row in unsolved), 0.1)
        self.assertLess(max(corrected[row] for row in unsolved), 0.02)

        Path("brief.rlhf").write_text(program.replace("  log ", f"{assertion}  log "))
        self.assertIn("R430", command("run", *words, "--threads=1")[1])


if __name__ == "__main__":
    unittest.main()
