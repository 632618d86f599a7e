"""Params and example tasks of single shipped programs, with tiny models. `tasks.rs` starts these tests."""

import unittest
from pathlib import Path

import rlhf
from runs import ROOT, SMALL, Scene, command, weights, write_rows

# The lengths differ, so that a mean over all tokens differs from a mean over responses.
PAIRS = [{"prompt": f"what is {row}?", "chosen": "a b " * row + "c", "rejected": "no"} for row in range(6)]
OFFLINE = ["base=./model", "limit=32", "steps=1", "lr=1e-3"]
TASK = [*SMALL, "prompts=mine.csv", "score=reward.py:checksum"]


def labelled(pairs, side):
    return [{"prompt": pair["prompt"], "completion": pair[side], "label": side == "chosen"} for pair in pairs]


def curve(run, metric):
    return [step.get(metric) for step in run.metrics]


def checkpoint(run, model):
    return (run.checkpoints[model] / "model.safetensors").read_bytes()


class SftWeight(Scene):
    def setUp(self):
        super().setUp()
        for suffix, pairs in (("", PAIRS[:4]), (".held", PAIRS[4:])):
            write_rows(f"pairs{suffix}.jsonl", pairs)
            write_rows(f"labels{suffix}.jsonl", labelled(pairs, "chosen") + labelled(pairs, "rejected"))
        write_rows("undesirable.jsonl", labelled(PAIRS, "rejected"))

    def test_metrics_and_added_loss_are_those_of_sft_on_the_chosen_responses(self):
        demos = ["demos=pairs.jsonl", "held=pairs.held.jsonl", "demos.completion=chosen", "batch=4"]
        sft = self.train("sft", *OFFLINE, *demos)
        nll, held_nll = sft.metrics[0]["nll"], sft.evals[0]["held_nll"]

        pairs = ["pairs=pairs.jsonl", "held=pairs.held.jsonl", "batch=4"]
        labels = [["labels=labels.jsonl", f"held={held}.held.jsonl", "batch=8"] for held in ("pairs", "labels")]
        cases = [*((name, pairs) for name in ("dpo", "ipo", "simpo", "orpo")), *(("kto", rows) for rows in labels)]
        for index, (name, rows) in enumerate(cases):
            with self.subTest(name, rows=rows):
                plain, added = (
                    self.train(name, *OFFLINE, *rows, f"sft_weight={weight}", out=f"{index}-{weight}")
                    for weight in (0, 2)
                )
                self.assertAlmostEqual(plain.metrics[0]["chosen_logp"], -nll, places=4)
                self.assertAlmostEqual(plain.evals[0]["held_chosen_logp"], -held_nll, places=4)
                self.assertGreater(added.evals[-1]["held_chosen_logp"], plain.evals[-1]["held_chosen_logp"])

                # ORPO's own term is a mean over responses.
                if name != "orpo":
                    self.assertAlmostEqual(added.metrics[0]["loss"] - plain.metrics[0]["loss"], 2 * nll, places=4)

    def test_kto_batch_without_desirable_responses_has_no_term_and_no_metric(self):
        words = ["kto", *OFFLINE, "labels=undesirable.jsonl", "batch=4"]
        added = self.train(*words, "sft_weight=1", out="added")
        self.assertEqual(curve(added, "chosen_logp"), [None])
        self.assertTrue(weights(added) == weights(self.train(*words)))


class CriticWarmup(Scene):
    def test_only_the_critic_changes_and_the_policy_then_begins_its_own_warmup(self):
        for name, ema in (("fixed", "ema=0"), ("moving", "ema=0.02")):
            with self.subTest(name):
                # Weight decay would move the policy in any optimizer step, even without a gradient.
                words = ["ppo", ema, *TASK, "steps=6", "critic_warmup=2", "policy.optim.weight_decay=0.5"]
                untrained = self.train("ppo", ema, *TASK, "steps=1", "lr=0", out=f"{name}-untrained")
                warm = self.train(*words, "lr=3e-3", "--iterations=2", out=name)
                self.assertTrue(checkpoint(warm, "policy") == checkpoint(untrained, "policy"))
                self.assertTrue(checkpoint(warm, "critic") != checkpoint(untrained, "critic"))

                resumed = self.train(*words, "lr=3e-3", "--continue", out=name)
                self.assertTrue(checkpoint(resumed, "policy") != checkpoint(untrained, "policy"))
                self.assertTrue(weights(resumed) == weights(self.train(*words, "lr=3e-3", out=f"{name}-whole")))

                self.assertEqual([round(1e3 * lr, 6) for lr in curve(resumed, "policy.lr")], [0, 0, 1, 2, 3, 3])
                self.assertEqual([bool(norm) for norm in curve(resumed, "policy.grad_norm")], [False] * 2 + [True] * 4)
                self.assertEqual([beta == 0.2 for beta in curve(resumed, "beta")], [True] * 3 + [False] * 3)


class Ema(Scene):
    def test_reference_moves_only_with_a_rate_and_a_branch_can_give_one(self) -> None:
        words = ["ppo", *TASK, "steps=3", "lr=3e-3"]
        fixed = self.train(*words, "--iterations=1", out="fixed")
        self.assertNotIn("anchor", fixed.checkpoints)

        code, output = command("run", "--from=fixed", "ema=1", "--out=branch", "--threads=1")
        self.assertEqual(code, 0, output)
        to_base, to_previous = curve(rlhf.load_run("branch"), "kl")[-2:]
        self.assertGreater(abs(to_base), 1e-3)
        self.assertLess(abs(to_previous), 1e-4)


class Minibatch(Scene):
    def test_default_is_one_update_and_a_smaller_size_gives_several(self):
        for name in ("grpo", "dapo"):
            with self.subTest(name):
                program = (ROOT / f"algorithms/{name}.rlhf").read_text()
                Path("whole.rlhf").write_text(program.replace("minibatch: minibatch, ", ""))
                Path("halves.rlhf").write_text(program.replace("minibatch: minibatch", "minibatch: 2"))
                commands = [[name], ["whole.rlhf"], [name, "minibatch=2"], ["halves.rlhf"]]

                default, whole, given, halves = (
                    weights(self.train(*words, *TASK, "steps=2", "lr=1e-3", out=f"{name}-{index}"))
                    for index, words in enumerate(commands)
                )
                self.assertTrue(default == whole != given == halves)


class ExampleStages(Scene):
    def test_ppo_shows_the_true_accuracy_only_on_the_example(self):
        self.train_reward_model()
        write_rows("questions.jsonl", [{"question": f"what is {row}?"} for row in range(20)])
        Path("held.jsonl").write_text('{"question": "why?"}\n')
        cases = [
            ([], {"accuracy"}),
            (["sums=questions.jsonl"], set()),
            (["sums=questions.jsonl", "held=0.2"], {"held_reward"}),
            (["held=held.jsonl"], {"held_reward"}),
            (["prompts=mine.csv", "held=0.2"], {"held_reward"}),
        ]
        for index, (rows, expected) in enumerate(cases):
            with self.subTest(rows):
                run = self.train("ppo", *SMALL, "judge_at=rm/judge", "steps=1", *rows, out=f"run-{index}")
                logged = {metric for evaluation in run.evals for metric in evaluation}
                self.assertEqual(logged & {"accuracy", "held_reward"}, expected)


if __name__ == "__main__":
    unittest.main()
