"""The rows of a mixture: each task's position in them, and held-out rows that any task trains on. `tasks.rs` starts these tests."""

import re
import shutil
import unittest
from pathlib import Path

from compare import read_lines
from runs import ROOT, Scene, command, write_rows

# The id of a row is a power of two, so the sum of a batch tells its rows.
PROGRAM = """
use task.sums { rows, id }

/// The rows with an id up to this are skipped.
param skip: int = 0

step over rows[B: 4] where id > skip, epochs: 3 {
  log id: sum(id)
}
"""
APPLES = range(12)
PEARS = range(12, 24)
TASKS = "task=apples.rlhf,pears.rlhf"


def succeed(*words: str) -> str:
    status, output = command(*words)
    assert status == 0, output
    return " ".join(output.replace("│", " ").split())


def write_task(name: str, rows: range | list[int]) -> None:
    Path(f"{name}.rlhf").write_text(f'data rows = jsonl("{name}.jsonl") {{ id: int }}\n')
    write_rows(f"{name}.jsonl", [{"id": 2**row} for row in rows])


def batches(run: str) -> list[list[int]]:
    sums = [int(line["metrics"]["id"]) for line in read_lines(Path(run, "metrics.jsonl"))]
    return [[row for row in range(sum_.bit_length()) if sum_ >> row & 1] for sum_ in sums]


class Positions(Scene):
    def setUp(self) -> None:
        super().setUp()
        Path("p.rlhf").write_text(PROGRAM)
        write_task("apples", APPLES)
        write_task("pears", PEARS)

    def assert_rows(self, runs: list[str], expected: list[int]) -> None:
        """The runs together have read each of these rows once."""
        self.assertEqual(sorted(row for run in runs for batch in batches(run) for row in batch), expected)

    def test_branch_with_other_shares_continues_each_task(self) -> None:
        succeed("run", "p.rlhf", TASKS, "mix=3,1", "--iterations=3", "--out=first")
        succeed("run", "--from=first", "mix=1,3", "--iterations=6", "--out=whole")
        self.assert_rows(["first", "whole"], [*APPLES, *PEARS])

        succeed("run", "--from=first", "mix=1,3", "--iterations=4", "--out=cut")
        succeed("run", "--resume=cut", "--iterations=6", "--ranks=2")
        self.assertEqual(batches("cut"), batches("whole"))

    def test_branch_of_a_branch_with_the_tasks_in_another_order(self) -> None:
        succeed("run", "p.rlhf", TASKS, "mix=3,1", "--iterations=2", "--out=first")
        succeed("run", "--from=first", "mix=1,1", "--iterations=4", "--out=second")
        succeed("run", "--from=second", "task=pears.rlhf,apples.rlhf", "mix=3,1", "--iterations=6", "--out=third")
        self.assert_rows(["first", "second", "third"], [*APPLES, *PEARS])

    def test_branch_that_adds_shares_takes_the_unused_rows(self) -> None:
        succeed("run", "p.rlhf", TASKS, "--iterations=3", "--out=first")
        apples = sum(row in APPLES for batch in batches("first") for row in batch)
        succeed("run", "--from=first", f"mix={12 - apples},{apples}", "--iterations=6", "--out=second")
        self.assert_rows(["first", "second"], [*APPLES, *PEARS])

    def test_branch_with_a_looser_filter_adds_the_skipped_rows(self) -> None:
        succeed("run", "p.rlhf", TASKS, "mix=1,1", "skip=8", "--iterations=3", "--out=first")
        succeed("run", "--from=first", "skip=0", "--iterations=6", "--out=second")
        self.assert_rows(["first", "second"], [*APPLES, *PEARS])

    def test_edited_task_finishes_its_pass(self) -> None:
        write_task("apples", APPLES[:8])
        succeed("run", "p.rlhf", TASKS, "mix=1,1", "--iterations=3", "--out=run")
        write_task("apples", APPLES[::-1])
        succeed("run", "--resume=run", "--iterations=6")
        self.assert_rows(["run"], [*APPLES, *PEARS])

    def test_stored_mixtures_resume_and_branch(self) -> None:
        """Both have done three iterations with `mix=3,1`. The sums are those of the release that wrote format 9."""
        for name in ("run-format-9-mixture", "run-format-10"):
            with self.subTest(name):
                shutil.copytree(ROOT / "tests/stored" / name, name)
                succeed("run", f"--from={name}", "mix=1,3", f"--out={name}-branch")
                self.assert_rows([name, f"{name}-branch"], [*APPLES, *PEARS])

                succeed("run", f"--resume={name}", "--iterations=4")
                succeed("run", f"--resume={name}")
                sums = [sum(2**row for row in batch) for batch in batches(name)]
                self.assertEqual(sums[3:], [524817, 8488, 16405])


class Leaks(Scene):
    RUN = ("grpo", "base=./model", "batch=2", "group=2", "limit=2", "steps=1")

    def setUp(self) -> None:
        super().setUp()
        for name in ("exam", "corpus"):
            write_rows(f"{name}.jsonl", [{"question": f"{name} {row}?"} for row in range(300)])
            Path(f"{name}.rlhf").write_text(
                f'data rows = jsonl("{name}.jsonl") {{ question: text }}\n'
                "fn prompt() = chat(question)\nfn score(roll: rollout) = chars(roll.text)\n"
            )

    def hold_out(self, *questions: str) -> None:
        write_rows("test.jsonl", [{"question": question} for question in questions])

    def test_rows_that_any_task_trains_on_are_left_out(self) -> None:
        self.hold_out("new 1?", "corpus 3?", "exam 4?", "corpus 299?", "new 2?")
        for index, tasks in enumerate(["task=exam.rlhf,corpus.rlhf", "task=corpus.rlhf,exam.rlhf"]):
            words = [*self.RUN, tasks, "exam.held=test.jsonl"]
            output = succeed("check", *words, "--all-rows", "--format=json")
            self.assertRegex(output, "task `exam`: 3 of 5 held-out rows .*corpus.jsonl` of the task `corpus`")

            run = self.train(*words, "--no-save", out=f"run-{index}")
            self.assertEqual({row["row"] for row in run.eval_rows}, {0, 4})

    def test_run_stops_if_no_row_remains(self) -> None:
        self.hold_out("corpus 3?", "exam 4?")
        for file in ("test.jsonl", "corpus.jsonl", "exam.jsonl"):
            for verb in (["check", "--all-rows"], ["run", "--no-save"]):
                with self.subTest(file=file, verb=verb):
                    status, output = command(*verb, *self.RUN, "task=exam.rlhf,corpus.rlhf", f"exam.held={file}")
                    self.assertEqual(status, 1, output)
                    self.assertTrue(re.search("(?s)M118.*task `exam`", output), output)

    def test_equal_numbers_in_two_tasks_are_no_leak(self) -> None:
        for name, rows in [("add", range(8)), ("multiply", range(8, 16))]:
            write_rows(f"{name}.jsonl", [{"n": row} for row in rows])
            Path(f"{name}.rlhf").write_text(
                f'data rows = jsonl("{name}.jsonl") {{ n: int }}\n'
                f'fn prompt() = chat("{name} " + text(n))\nfn score(roll: rollout) = chars(roll.text)\n'
            )
        self.assertNotIn("M118", succeed("check", *self.RUN, "task=add.rlhf,multiply.rlhf", "add.held=multiply.jsonl"))


if __name__ == "__main__":
    unittest.main()
