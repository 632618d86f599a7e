"""Epochs under filters and edits, and the warnings that need all rows. `tasks.rs` starts these tests."""

import json
import os
import random
import re
import shutil
import unittest
from collections import Counter
from pathlib import Path

import rlhf
from runs import ROOT, SMALL, Scene, command, write_rows

# Each prompt shows its row, and how often the step has seen that row.
VISITS = """
data rows = jsonl("rows.jsonl") {{ id: int }}
state visits: int[rows] = 0
model policy = causal("./model")

step over rows[B: {batch}] {condition}, epochs: 2, shuffle: {shuffle} {{
  roll = generate(policy, text(id) + " " + text(visits){stale})[T: ..2]
  next visits = visits + 1
  log length: mean(len(roll, T))
}}
"""


def succeed(*words):
    status, output = command(*words)
    assert status == 0, output
    return " ".join(output.split())


def conversation(*texts):
    return [{"role": ("user", "assistant")[turn % 2], "content": text} for turn, text in enumerate(texts)]


class EditedEpochs(Scene):
    seeds = range(5)

    def used(self, run):
        return [tuple(map(int, sample["prompt"].split())) for sample in rlhf.load_run(run).samples]

    def edit(self, rng, ids, first_new_id):
        ids = [row for row in ids if rng.random() > 0.15] + list(range(first_new_id, first_new_id + rng.randrange(6)))
        if rng.random() < 0.7:
            rng.shuffle(ids)
        # Neither spacing nor an undeclared column is a part of a row's identity.
        Path("rows.jsonl").write_text("".join(f'{{"line":{at},"id":{row}}}\n' for at, row in enumerate(ids)))
        return ids

    def check_seed(self, seed):
        rng = random.Random(seed)
        batch = rng.randint(2, 5)
        is_filtered = rng.random() < 0.6
        stale = rng.choice(["", "", ", stale: 0..2"])
        condition = "where id % 3 != 0 and tokens(text(id)) < 99" if is_filtered else ""
        program = VISITS.format(batch=batch, condition=condition, shuffle=rng.choice(["true", "false"]), stale=stale)
        if stale:
            program = program.replace('"./model"', '"./model", optim: adamw(1e-5)')
            program = program.replace(
                "  next", "  train policy { minimize -mean(exp(logp(policy, roll) - roll.logp)) }\n  next"
            )
        Path("visits.rlhf").write_text(program)
        ids = list(range(rng.randint(60, 90)))
        write_rows("rows.jsonl", [{"id": row} for row in ids])

        run = f"run-{seed}"
        succeed("run", "visits.rlhf", f"--out={run}", f"--seed={seed}", "--iterations=2", "--threads=1")
        for first_new_id, flags in [(100, ["--iterations=3"]), (200, ["--iterations=4"]), (None, [])]:
            ids = self.edit(rng, ids, first_new_id) if first_new_id else ids
            succeed("run", f"--resume={run}", f"--ranks={rng.randint(1, 3)}", "--threads=1", *flags)

        kept = {row for row in ids if row % 3 or not is_filtered}
        used = self.used(run)
        # Each epoch ends with a few rows of the next one, which fill its last batch.
        second_epoch = len(kept) + -len(kept) % batch
        first = [row for row, _ in used[:-second_epoch]]
        second = [row for row, _ in used[-second_epoch:]]
        self.assertEqual(sorted(second[: len(kept)]), sorted(kept))

        distinct = len(set(first))
        self.assertEqual(len(set(first[:distinct])), distinct)
        self.assertLess(len(first) - distinct, batch)
        self.assertLessEqual(set(first[3 * batch :]), kept)
        self.assertLessEqual(kept, set(first))

        # A prompt that is read ahead lacks the visits of the two batches before it.
        for at, (row, visits) in enumerate(used):
            known = at - at % batch - (2 * batch if stale else 0)
            self.assertEqual(visits, [earlier for earlier, _ in used[: max(known, 0)]].count(row))

    def test_each_remaining_row_is_used_once_and_keeps_its_state(self):
        for seed in self.seeds:
            with self.subTest(seed=seed):
                self.check_seed(seed)


class ManyEditedEpochs(EditedEpochs):
    seeds = range(5, 30)


class Identities(Scene):
    def test_copies_of_a_row_are_counted(self):
        Path("visits.rlhf").write_text(VISITS.format(batch=1, condition="", shuffle="true", stale=""))
        write_rows("rows.jsonl", [{"id": row} for row in [1, 1, 1, 2, 2, 3]])
        self.train("visits.rlhf", "--iterations=3")
        write_rows("rows.jsonl", [{"id": row} for row in [3, 2, 1, 2, 1, 2, 1]])
        self.assertIn("0 removed and 1 added", succeed("run", "--resume=run"))

        prompts = Counter(sample["prompt"] for sample in rlhf.load_run("run").samples)
        self.assertEqual(prompts, {f"{row} {visits}": 3 if row < 3 else 1 for row in (1, 2, 3) for visits in (0, 1)})

    def test_pool_and_keyed_state_follow_their_rows(self):
        Path("own.rlhf").write_text(
            'data rows = jsonl("rows.jsonl") { id: int, team: int }\n'
            "data past = pool(size: 1, per: rows) { owner: int }\n"
            "state known: float[team] = 0\n"
            "step over rows[B: 1], past[P: 1], epochs: 2, shuffle: false {\n"
            "  next past = append(B, owner: id)\n"
            "  next known = team\n"
            "  log id: sum(id), owner: sum(past.owner), known: sum(known)\n"
            "}\n"
        )
        write_rows("rows.jsonl", [{"id": row, "team": 10 + row % 2} for row in [1, 2, 3]])
        self.train("own.rlhf", "--iterations=3")
        write_rows("rows.jsonl", [{"id": row, "team": 10 + row % 2} for row in [4, 3, 2]])
        succeed("run", "--resume=run")

        logged = [(row["id"], row["owner"], row["known"]) for row in rlhf.load_run("run").metrics[3:]]
        self.assertEqual(logged, [(4, 0, 10), (3, 3, 11), (2, 2, 10)])

    def test_edit_moves_no_trained_row_into_the_held_out_share(self):
        rows = [{"prompt": f"q{n}", "completion": "a"} for n in range(40)]
        write_rows("rows.jsonl", rows)
        run = self.train("sft", *SMALL, "demos=rows.jsonl", "held=0.2", "--iterations=7")
        held = [row["prompt"][0]["content"] for row in run.eval_rows[:8]]

        write_rows("rows.jsonl", [row for row in rows if row["prompt"] not in held[:5]])
        succeed("run", "--resume=run")
        self.assertEqual([row["prompt"][0]["content"] for row in run.eval_rows[16:]], held[5:])

    def resume_stored(self, name):
        """The rows that a stored run of one row per iteration has used at its end."""
        shutil.copytree(ROOT / "tests/stored" / name, "run")
        shutil.copy("run/rows.jsonl", ".")
        succeed("run", "--resume=run", "--iterations=4")
        succeed("run", "--resume=run")
        return [row["id"] for row in rlhf.load_run("run").metrics]

    def test_format_6_keeps_its_length_under_a_filter(self):
        self.assertEqual(self.resume_stored("run-format-6-filtered"), [1, 2, 4, 5, 7, 8, 1, 2])

    def test_format_7_continues_its_edited_epoch(self):
        """The rows 1 to 8 were reversed after two iterations."""
        self.assertEqual(self.resume_stored("run-format-7"), [1, 2, 8, 7, 5, 4])

    def test_format_7_recognises_its_rows(self):
        shutil.copytree(ROOT / "tests/stored/run-format-7", "run")
        write_rows("rows.jsonl", [{"id": row} for row in range(1, 9)])
        self.assertIn("0 removed and 0 added", succeed("run", "--resume=run"))


class Preparation(Scene):
    def test_epoch_counts_the_kept_rows_and_the_count_is_cached(self):
        write_rows(
            "rows.jsonl", [{"prompt": f"q{n}", "completion": "a b" * (30 if n % 100 else 1)} for n in range(1000)]
        )
        words = ["run", "sft", *SMALL, "demos=rows.jsonl", "skip_long=true", "--threads=1"]
        expected = "10 of 1000 rows of `demos`, in 3 iterations of 4 rows; 990 skipped under `skip_long=true`"
        self.assertIn(expected, succeed(*words, "--ranks=2"))

        [cached] = Path(os.environ["RLHF_CACHE"], "rows").iterdir()
        cached.write_text("1" * 4 + "0" * 996)
        self.assertIn("in 1 iteration of 4", succeed(*words, "truncate_long=true", "--ranks=2"))
        self.assertIn("in 3 iterations of 4", succeed(*words, "prompt_limit=99"))

    def test_rlvr_tokenizes_nothing_ahead_and_keeps_its_order(self):
        words = ["rlvr", *SMALL, "prompts=rows.jsonl", "score=reward.py:length", "group=2"]
        cache = Path(os.environ["RLHF_CACHE"], "rows")
        cached = set(cache.glob("*"))
        write_rows("rows.jsonl", [{"prompt": f"q{n}"} for n in range(1000)])
        self.train(*words, "--iterations=1")
        self.assertEqual(set(cache.glob("*")), cached)

        write_rows("rows.jsonl", [{"prompt": f"q{n}"} for n in range(10)])
        runs = [self.train(*words, "prompt_limit=99", length, out=length[:5]) for length in ["epochs=2", "steps=6"]]
        self.assertEqual(*[[sample["row"] for sample in run.samples] for run in runs])

    def test_run_reviews_all_rows_but_those_that_it_skips(self):
        rows = [
            {"prompt": f"q{n}" if n != 700 else " ", "completion": "a" if n < 700 else "a b" * 30} for n in range(900)
        ]
        write_rows("rows.jsonl", rows)
        held = [rows[0], *rows[-3:], {"prompt": "new", "completion": "a"}]
        write_rows("held.jsonl", [{"messages": conversation(*row.values())} for row in held])
        words = ["sft", *SMALL, "demos=rows.jsonl", "held=held.jsonl", "truncate_long=true"]
        self.assertIn("at least 1 of 5 held-out rows", succeed("check", *words))

        self.assertIn("the first is row 701", command("run", *words, "--iterations=1")[1])
        output = succeed("run", *words, "skip_long=true", "--iterations=1")
        self.assertIn("left out: 1 row ", output)
        self.assertNotIn("prompt is empty", output)

        write_rows("rows.jsonl", rows[:700] + rows[701:])
        output = succeed("run", *words, "--iterations=1")
        self.assertEqual(re.findall(r"left out: \d rows?", output), ["left out: 4 rows"])

    def test_shared_greeting_does_not_distort_the_share(self):
        words = ["sft", "base=./model", "limit=99", "demos=rows.jsonl", "held=0.1"]
        write_rows("rows.jsonl", [{"messages": conversation("hi", "yes?", f"q{n}", "a")} for n in range(100)])
        self.assertIn("90 of 100 rows of `demos`; 10 held out", succeed("check", *words))

        write_rows("rows.jsonl", [{"prompt": f"q{n % 2}", "completion": f"a{n}"} for n in range(100)])
        self.assertIn("holds out 50 of 100 rows", succeed("run", *words, "--iterations=0"))


class TrainedTokens(Scene):
    def trained(self, row):
        write_rows("rows.jsonl", [row])
        output = succeed("check", "sft", "base=./model", "demos=rows.jsonl", "batch=1", "limit=99", "--show-rows=1")
        self.assertNotIn("ignored", output)
        return "".join(re.findall("⟦(.*?)⟧", output))

    def test_each_spelling_of_a_loss_mask_is_obeyed(self):
        for field, value in [("loss", False), ("loss_weight", 0.0), ("step_loss_mask", 0), ("train", "False")]:
            messages = conversation("what?", "no", "what?", "yes")
            messages[1][field] = value
            self.assertEqual(re.findall("no|yes", self.trained({"messages": messages})), ["yes"])

    def test_fractional_weight_is_refused(self):
        question, answer = conversation("what?", "no")
        write_rows("rows.jsonl", [{"messages": [question, answer | {"weight": 0.5}]}] * 4)
        status, output = command("check", "sft", *SMALL, "demos=rows.jsonl")
        self.assertTrue(status != 0 and "`weight` is neither 0 nor 1" in output, output)

    def test_structured_output_is_trained_as_json(self):
        for output in [{"name": "ann", "role": "cook"}, ["ann", 5]]:
            row = {"instruction": "extract", "output": output}
            self.assertEqual(self.trained(row), self.trained(row | {"output": json.dumps(output)}))

    def test_typed_markers_are_named(self):
        Path("t.jinja").write_text(
            "rules. {% for m in messages %}{{ '[q1] ' + m.content + ' [a1]' if m.role == 'user' else m.content + eos_token }}{% endfor %}"
        )
        for prompt, is_named in [("[q1]hi[a1]", True), ("what is [q1]?", False)]:
            write_rows("rows.jsonl", [{"prompt": prompt, "completion": "a"}] * 4)
            _, output = command("check", "sft", *SMALL, "demos=rows.jsonl", "template=t.jinja")
            self.assertEqual("D309" in output, is_named, output)


class Kto(Scene):
    def setUp(self):
        super().setUp()
        pairs = [{"prompt": f"q{n}", "chosen": "yes", "rejected": f"no {n}"} for n in range(20)]
        sides = [("chosen", True), ("rejected", False)]
        self.labels = [
            {"prompt": p["prompt"], "completion": p[side], "label": label} for p in pairs for side, label in sides
        ]
        write_rows("pairs.jsonl", pairs)
        write_rows("labels.jsonl", self.labels)

    def test_pairs_train_like_their_labelled_rows(self):
        runs = [
            self.train("kto", *SMALL, f"labels={name}.jsonl", "held=0.2", "lr=1e-3", out=name)
            for name in ["pairs", "labels"]
        ]
        self.assertEqual(*[[row["loss"] for row in run.metrics] for run in runs])
        self.assertEqual([row["held_label_accuracy"] for row in runs[0].evals], [0.5, 1])

    def test_held_file_gets_the_evaluation_of_its_form(self):
        write_rows("held.jsonl", [row | {"prompt": "other"} for row in self.labels[:5]])
        words = ["kto", *SMALL, "labels=labels.jsonl", "steps=2", "--iterations=1"]
        write_rows("pairs.jsonl", [{"prompt": "other", "chosen": "yes", "rejected": "no"}])
        self.assertIn("held_accuracy", self.train(*words, "held=pairs.jsonl", out="pairs").evals[0])

        run = self.train(*words, "held=held.jsonl")
        succeed("run", *words[:-1], "held=held.jsonl", "--out=run", "--continue")
        weights = [row["weights"]["held_label_accuracy"] for row in run.eval_rows[-5:]]
        self.assertAlmostEqual(sum(weights[0::2]), sum(weights[1::2]), places=5)

    def test_balanced_accuracy_is_not_divided_by_source(self):
        words = ["labels=labels.jsonl", "labels.data_source=label", "held=0.2", "--iterations=0"]
        self.assertIn("is not reported by source", succeed("run", "kto", *SMALL, *words))

    def test_advised_weight_balances_the_labels(self):
        write_rows("labels.jsonl", self.labels[0::2] + self.labels[1:8:2])
        words = ["check", "kto", *SMALL, "labels=labels.jsonl"]
        self.assertNotIn("D335", succeed(*words, "undesirable_weight=5"))
        self.assertIn("`undesirable_weight=5`", succeed(*words))


if __name__ == "__main__":
    unittest.main()
