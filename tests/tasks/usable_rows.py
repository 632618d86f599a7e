"""The last rows of an epoch, and the rows that a run leaves out. `tasks.rs` starts these tests."""

import json
import os
import shutil
import signal
import subprocess
import time
import unittest
import zlib
from collections import Counter
from pathlib import Path

import rlhf
from row_identities import conversation, succeed
from runs import ROOT, Scene, command, weights, write_rows

# The tiny model has 4,096 positions, and a token for each character.
TOO_LONG = "a" * 5000

# `new` is the number of rows in a batch that no earlier one had, and `unusable` must stay 0.
PROGRAM = """
use std.settings { batch, epochs, limit }
data rows = jsonl("rows.jsonl") { id: int, reply: text }
data held = jsonl("held.jsonl") { id: int, reply: text }
state seen: bool[rows] = false
model policy = causal("./model", optim: adamw(1e-5))

step over rows[B: batch], epochs: epochs {
  gold = answer(chat(text(id)), reply)[W: ..limit]
  train policy { minimize -mean(logp(policy, gold)) }
  next seen = true
  log new: count(not seen), ids: sum(id), unusable: count(reply != "no")
}

eval every 2 over held[H: 3] {
  gold = answer(chat(text(id)), reply)[W: ..limit]
  lp   = logp(policy, gold)
  log held_ids: sum(id), held_logp: mean(lp)
}
"""

ROUNDS = """
data rows = jsonl("rows.jsonl") { id: int }
model policy = causal("./model")

step over rows[B: 2], epochs: 1, shuffle: false {
  roll = generate(policy, text(id))[T: ..2]
  rows D = B where id % 2 == 0 and len(roll, T) >= 0, limit: 2, rounds: 3
  log ids: sum(id), kept: sum(id, D)
}
"""


def write_replies(file: str, count: int, unusable: dict[int, str]) -> None:
    first = 90_000 if file == "held.jsonl" else 0
    write_rows(file, [{"id": first + row, "reply": unusable.get(row, "no")} for row in range(count)])


def curve(run: str, name: str) -> list[float]:
    return [step[name] for step in rlhf.load_run(run).metrics]


class Program(Scene):
    def setUp(self) -> None:
        super().setUp()
        Path("p.rlhf").write_text(PROGRAM)
        write_replies("held.jsonl", 6, {1: " "})

    def kill_and_resume(self, *words: str) -> str:
        start = [os.environ["RLHF_EXECUTABLE"], "run", *words, "--out=killed", "--quiet", "--threads=1"]
        process = subprocess.Popen(start, start_new_session=True)
        while not Path("killed/resume-state").exists() and process.poll() is None:
            time.sleep(0.005)
        os.killpg(process.pid, signal.SIGKILL)
        self.assertEqual(process.wait(), -signal.SIGKILL)

        # The rank outlives its launcher for a moment.
        while "still running" in (resumed := command("run", "--resume=killed", "--threads=1"))[1]:
            time.sleep(0.05)
        self.assertEqual(resumed[0], 0, resumed[1])
        return " ".join(resumed[1].split())

    def assert_same_everywhere(self, words: list[str], summary: str) -> None:
        """Trains `one` on one rank, and compares three ranks and a killed run with it."""
        outputs = [
            succeed("run", *words, "--threads=1", "--out=one"),
            succeed("run", *words, "--threads=1", "--layout=d3", "--out=three"),
            self.kill_and_resume(*words),
        ]
        for output in outputs:
            self.assertEqual(
                output.count(f"left out of `rows`: {summary}"), 1 + ("later ones" not in outputs[0]), output
            )
            self.assertEqual(output.count("left out of `held`: 1 row with a blank answer, row 2 of `held.jsonl`"), 2)

        self.assertEqual(set(curve("one", "unusable")), {0})
        self.assertTrue(weights(rlhf.load_run("killed")) == weights(rlhf.load_run("one")))
        for run in ["three", "killed"]:
            self.assertEqual(curve(run, "ids"), curve("one", "ids"))
            for loss, expected in zip(curve(run, "policy.loss"), curve("one", "policy.loss"), strict=True):
                self.assertAlmostEqual(loss, expected, delta=1e-4)
            self.assertEqual({row["held_ids"] for row in rlhf.load_run(run).evals}, {3 * 90_000 + 0 + 2 + 3})


class SmallFile(Program):
    def test_filled_last_batch_is_the_same_on_three_ranks_and_after_a_kill(self) -> None:
        write_replies("rows.jsonl", 14, {2: "", 5: TOO_LONG, 7: "a" * 30, 8: "\n"})
        summary = (
            "2 rows with a blank answer and 1 row with a response beyond the limit "
            "and 1 row with more tokens than the model's context, such as row 3 of `rows.jsonl`"
        )
        self.assert_same_everywhere(["p.rlhf", "batch=4", "epochs=12", "limit=20"], summary)
        self.assertEqual(curve("one", "new"), [4, 4, 2] + [0] * 33)


class LargeFile(Program):
    def test_rows_are_left_out_as_they_are_read(self) -> None:
        write_replies("rows.jsonl", 2410, {row: "" for row in range(0, 2410, 100)} | {5: TOO_LONG})
        summary = "25 rows with a blank answer and 1 row with more tokens than the model's context"
        self.assert_same_everywhere(["p.rlhf", "batch=100"], summary)
        self.assertEqual(curve("one", "new"), [100] * 23 + [84])
        self.assertTrue(rlhf.load_run("one").manifest["outcome"]["completed"])


class ManyUnusableRows(Program):
    def test_schedule_counts_only_the_usable_rows(self) -> None:
        Path("p.rlhf").write_text(PROGRAM.replace("log new:", "log scheduled: iterations, new:"))
        write_replies("rows.jsonl", 2400, dict.fromkeys(range(0, 2400, 3), ""))
        succeed("run", "p.rlhf", "batch=100", "--iterations=2", "--out=run")
        succeed("run", "--resume=run", "--iterations=4")
        self.assertEqual(curve("run", "scheduled"), [16] * 4)


class DrawnRows(Program):
    def test_unusable_rows_are_replaced_and_counted_once(self) -> None:
        """The last row is never drawn, so it is not counted."""
        Path("p.rlhf").write_text(PROGRAM.replace("[B: batch]", "[B: batch] by -id"))
        write_replies("rows.jsonl", 2400, {0: "", 2: "", 2399: ""})
        outputs = [
            succeed("run", "p.rlhf", "batch=4", "--iterations=4", "--layout=d3", "--out=three"),
            succeed("run", "p.rlhf", "batch=4", "--iterations=2", "--out=resumed"),
            succeed("run", "--resume=resumed", "--iterations=4"),
        ]
        for output in outputs:
            self.assertIn("left out of `rows`: 2 rows with a blank answer", output)
            self.assertNotRegex(output, r"[3-9] rows with a blank answer")
        for run in ["three", "resumed"]:
            self.assertEqual(curve(run, "ids"), [1 + 3 + 4 + 5] * 4)


class LongRows(Program):
    def test_evaluation_leaves_out_prompts_without_room_to_sample(self) -> None:
        """`check` reads only the first rows, so it meets one of the two long prompts."""
        Path("samples.rlhf").write_text(
            PROGRAM.split("eval every")[0] + "eval every 1 over held {\n"
            "  roll = generate(policy, reply, temperature: 0)[T: ..4]\n"
            "  log held_ids: sum(id - 90000), held_length: mean(len(roll, T))\n"
            "}\n"
        )
        write_replies("rows.jsonl", 4, {})
        write_replies("held.jsonl", 300, dict.fromkeys([0, 299], "a" * 4094))
        output = succeed("run", "samples.rlhf", "batch=4", "--out=run")
        self.assertIn("left out of `held`: 2 rows with more tokens than the model's context", output)
        self.assertEqual({row["held_ids"] for row in rlhf.load_run("run").evals}, {sum(range(299))})

        write_replies("held.jsonl", 600, dict.fromkeys(range(299, 600), "a" * 4094))
        status, output = command("run", "samples.rlhf", "batch=4", "--out=most")
        self.assertEqual(status, 1, output)
        self.assertRegex(" ".join(output.split()), "M119.* 301 of 600 held-out rows")

    def test_kto_says_that_it_shortens_the_prompt_of_another_row(self) -> None:
        long = "a" * 2500
        rows = [
            {"prompt": long, "completion": "no", "label": True},
            {"prompt": "so?", "completion": long, "label": False},
        ]
        write_rows("labels.jsonl", rows)
        output = succeed("run", "kto", "base=./model", "labels=labels.jsonl", "batch=2")
        self.assertEqual(output.count("row 2: the response and another row's prompt exceed"), 1, output)

    def test_given_limit_truncates_answers_that_the_run_chooses(self) -> None:
        chosen = PROGRAM.replace("reply)[W", 'if uniform(B) < 0.5 then reply else reply + "!")[W', 1)
        Path("p.rlhf").write_text(chosen.replace("log new:", "log longest: max(len(gold, W)), new:"))
        write_replies("rows.jsonl", 4, {2: "a" * 30})
        self.assertIn("longer than 20 tokens", succeed("run", "p.rlhf", "batch=4", "limit=20", "--out=run"))
        self.assertEqual(curve("run", "longest"), [20])


class Refusals(Program):
    def refusal(self, *words: str) -> str:
        status, output = command("run", *words, "--threads=1")
        self.assertEqual(status, 1, output)
        return " ".join(output.replace("│", "").split())

    def test_run_stops_if_most_rows_are_unusable(self) -> None:
        """`check` reads only the first rows, which are usable."""
        for count, reply, expected in [
            (1000, "", "D305.* 600 of 1000 rows of `rows` cannot be used"),
            (9000, "", "D305.* of 256 sampled rows of `rows` cannot be used"),
            (1000, "a" * 30, "D303.*raise the limit of 20 tokens"),
        ]:
            write_replies("rows.jsonl", count, dict.fromkeys(range(400, count), reply))
            self.assertRegex(self.refusal("p.rlhf", "limit=20"), expected)

    def test_rows_that_the_program_skips_or_allows_do_not_count(self) -> None:
        write_replies("rows.jsonl", 12, dict.fromkeys(range(8), ""))
        Path("skips.rlhf").write_text(PROGRAM.replace("[B: batch]", '[B: batch] where reply != ""'))
        self.assertNotIn("left out of `rows`", succeed("run", "skips.rlhf", "--out=skips"))
        self.assertEqual(curve("skips", "unusable"), [0])

        Path("allows.rlhf").write_text(PROGRAM.replace("  gold =", "  // allow(D305): silence is wanted\n  gold ="))
        self.assertNotRegex(succeed("run", "allows.rlhf", "--out=allows"), "left out|D305")
        self.assertEqual(sum(curve("allows", "unusable")), 8)
        self.assertEqual(succeed("check", "allows.rlhf", "--show-rows=12").count("⟦"), 12)

    def test_blank_answer_that_the_run_chooses_stops_it(self) -> None:
        write_replies("rows.jsonl", 4, {2: " "})
        sampling = PROGRAM.replace("  gold =", "  roll = generate(policy, text(id))[T: ..2]\n  gold =", 1)
        Path("data.rlhf").write_text(
            sampling.replace("reply)[W", 'if len(roll, T) >= 0 then reply else reply + "!")[W', 1)
        )
        self.assertRegex(self.refusal("data.rlhf", "batch=4"), "D305.* row 3: an answer is blank")

    def test_blank_answer_stops_the_run_only_in_a_row_that_takes_the_column(self) -> None:
        write_replies("rows.jsonl", 4, {2: " "})
        # `own` is a model's text, and is always blank.
        lines = """
          roll = generate(policy, text(id))[G: 2, T: ..2]
          own = remove_prefix(roll.text, roll.text)
          takes = len(roll, T) >= 0 and CHOICE
          either = if takes then reply else own
          gold ="""
        texts = [
            "if any(takes, G) then trim(reply) else pick(own, G, 0)",
            "pick(either, G, 1)",
            'join(either, G, "") + remove_prefix(pick(own, G, 0), reply)',
        ]
        for text, layout in zip(texts, ["d1", "d2", "d1"], strict=True):
            program = PROGRAM.replace("  gold =", lines, 1).replace("reply)[W", f"{text})[W", 1)
            with self.subTest(text):
                Path("data.rlhf").write_text(program.replace("CHOICE", "id == 2"))
                refusal = self.refusal("data.rlhf", "batch=4", f"--layout={layout}")
                self.assertRegex(refusal, "D305.* row 3: an answer is blank")

                Path("model.rlhf").write_text(program.replace("CHOICE", "id == 1"))
                self.assertNotIn("an answer is blank", succeed("run", "model.rlhf", "batch=4", f"--layout={layout}"))

    def test_responses_that_repeat_their_prompt_are_found_late_in_a_file(self) -> None:
        rows = [{"prompt": f"Name pet {row}.", "completion": "A cat."} for row in range(1200)]
        for row in rows[900:]:
            row["completion"] = f"{row['prompt']} A cat."
        write_rows("demos.jsonl", rows)
        refusal = self.refusal("sft", "base=./model", "demos=demos.jsonl", "--iterations=1")
        self.assertRegex(refusal, "`completion` repeats the prompt in 32 of 256 consecutive rows")

    def test_every_kind_of_blank_answer_is_left_out(self) -> None:
        masked = [*conversation("what?"), {"role": "assistant", "content": "no", "weight": 0}]
        blank = [conversation("what?"), conversation("what?", " "), conversation("what?", "", "so?", "no"), masked]
        write_rows("demos.jsonl", [{"messages": row} for row in [conversation("hi", "no")] * 4 + blank])
        self.assertIn("4 rows with a blank answer", succeed("run", "sft", "base=./model", "demos=demos.jsonl"))

        sides = [("a", "b"), ("a", "c"), ("", "b"), ("a", "")]
        write_rows("pairs.jsonl", [{"prompt": "what?", "chosen": good, "rejected": bad} for good, bad in sides])
        self.assertIn("2 rows with a blank answer", succeed("run", "dpo", "base=./model", "pairs=pairs.jsonl"))


class Lengths(Scene):
    def test_run_with_rounds_ends_with_its_epochs(self) -> None:
        Path("rounds.rlhf").write_text(ROUNDS)
        write_rows("rows.jsonl", [{"id": row} for row in range(12)])
        self.assertIn("iteration 3 reads the last rows", succeed("run", "rounds.rlhf", "--out=run"))
        self.assertEqual(curve("run", "ids"), [6, 22, 38])

        succeed("run", "--resume=run", "epochs=2")
        self.assertEqual(Counter(curve("run", "ids")), {6: 2, 22: 2, 38: 2})

    def test_stored_run_that_has_read_its_epochs_ends_with_an_evaluation(self) -> None:
        evaluation = 'data held = jsonl("held.jsonl") { id: int }\neval every 100 over held[H: 2] {\n  log held_ids: sum(id)\n}\n'
        Path("rounds.rlhf").write_text(ROUNDS + evaluation)
        write_replies("held.jsonl", 2, {})
        write_rows("rows.jsonl", [{"id": row} for row in range(12)])
        succeed("run", "rounds.rlhf", "--iterations=2", "--out=run")

        # Format 8 read on after its epochs, and could save between two evaluations.
        folder = Path("run/resume-state")
        stored = json.loads((folder / "state.json").read_text())
        state = json.dumps(stored | {"format_version": 8, "cursors": {"rows": 12}}).encode()
        index = json.loads((folder / "index.json").read_text())
        index["files"]["state.json"] = {"bytes": len(state), "crc32": zlib.crc32(state)}
        (folder / "state.json").write_bytes(state)
        (folder / "index.json").write_text(json.dumps(index))
        lines = Path("run/metrics.jsonl").read_text().splitlines(keepends=True)
        earlier = [line for line in lines if "held_ids" not in line or json.loads(line)["iteration"] == 0]
        Path("run/metrics.jsonl").write_text("".join(earlier))

        succeed("run", "--resume=run")
        self.assertEqual([row["iteration"] for row in rlhf.load_run("run").evals], [0, 2])

    def test_stored_runs_train_their_last_rows(self) -> None:
        """Seven rows in batches of three, after three iterations. Format 8 had dropped the last row of its first epoch."""
        for name, expected in [
            ("run-format-8-tail", [6, 15, 6, 15, 10, 6, 15, 10]),
            ("run-format-9", [6, 15, 10] * 3),
        ]:
            shutil.copytree(ROOT / "tests/stored" / name, name)
            shutil.copy(f"{name}/rows.jsonl", ".")
            succeed("run", f"--resume={name}", "--iterations=5")
            succeed("run", f"--resume={name}")
            self.assertEqual(curve(name, "id"), expected)


if __name__ == "__main__":
    unittest.main()
