"""Branches: their numbers, their changes and their history. `tasks.rs` starts these tests."""

import contextlib
import json
import shutil
import unittest
from pathlib import Path

import rlhf
from row_identities import VISITS, succeed
from runs import ROOT, SMALL, Scene, command, write_rows

TASK = [*SMALL, "prompts=mine.csv", "score=reward.py:checksum", "group=2", "lr=1e-3", "steps=4"]
GRPO = (ROOT / "algorithms/grpo.rlhf").read_text()


def contents(folder, pattern="**/*"):
    return {file.relative_to(folder): file.read_bytes() for file in Path(folder).glob(pattern) if file.is_file()}


def models(run):
    found = contents(run, "*/*model.safetensors")
    assert found, run
    return found


def curve(run, name):
    return [row[name] for row in rlhf.load_run(run).metrics]


def write_held():
    Path("held.csv").write_text("prompt,weight\n" + "".join(f"who is {row}?,1\n" for row in range(4)))


class Numbers(Scene):
    def test_unchanged_branch_has_the_bytes_of_its_parent(self):
        Path("partial.rlhf").write_text(GRPO.replace("policy, prompt)", "policy, prompt, stale: 0..2)"))
        programs = [["grpo"], ["ppo", "--ranks=2"], ["grpo", "lora=2"], ["replay_grpo"], ["partial.rlhf"]]
        for index, words in enumerate(programs):
            with self.subTest(words):
                self.train(*words, *TASK, "--keep-every=2", out=f"parent{index}")
                before = contents(f"parent{index}")
                output = succeed("run", f"--from=parent{index}@2", f"--out=branch{index}")
                self.assertRegex(output, "changed: nothing inherited: `policy` with its optimizer")
                self.assertNotIn("anew", output)
                self.assertTrue(models(f"branch{index}") == models(f"parent{index}"))
                self.assertTrue(contents(f"parent{index}") == before)

        self.train("--from=parent1@2", "--layout=t2", out="sharded")
        for ours, theirs in zip(curve("sharded", "critic.loss"), curve("parent1", "critic.loss")[2:], strict=True):
            self.assertAlmostEqual(ours, theirs, places=4)

    def test_lower_rate_equals_a_schedule_that_drops_there(self):
        for index, stale in enumerate(["", ", stale: 0..2"]):
            program = GRPO.replace("policy, prompt)", f"policy, prompt{stale})")
            Path("plain.rlhf").write_text(program)
            Path("drop.rlhf").write_text(
                program.replace("warmup(lr, 2)", "if iteration > 2 then 1e-4 else warmup(lr, 2)")
            )
            self.train("drop.rlhf", *TASK, out=f"drop{index}")
            self.train("plain.rlhf", *TASK, "--iterations=2", out=f"parent{index}")
            self.assertIn("`lr` 0.001 → 1e-4", succeed("run", f"--from=parent{index}", "lr=1e-4", f"--out=low{index}"))
            self.assertTrue(models(f"low{index}") == models(f"drop{index}"))


class Changes(Scene):
    def test_another_batch_filter_and_order_use_each_remaining_row_once(self):
        write_rows("rows.jsonl", [{"id": row} for row in range(24)])
        Path("a.rlhf").write_text(VISITS.format(batch=5, condition="", shuffle="true", stale=""))
        Path("b.rlhf").write_text(VISITS.format(batch=2, condition="where id >= 0", shuffle="false", stale=""))
        samples = self.train("a.rlhf", "--iterations=2", out="a").samples
        output = succeed("run", "b.rlhf", "--from=a", "--iterations=4", "--out=b")
        self.assertRegex(output, "at most 4 of 24 rows of `\\w+`, in 2 iterations of 2 rows after iteration 2")
        succeed("run", "--resume=b")

        prompts = [sample["prompt"] for sample in samples + rlhf.load_run("b").samples]
        self.assertCountEqual(prompts, [f"{row} {epoch}" for row in range(24) for epoch in range(2)])

    def test_responses_in_flight_are_sampled_again_on_their_rows(self):
        Path("partial.rlhf").write_text(GRPO.replace("policy, prompt)", "policy, prompt, stale: 0..2)"))
        parent = self.train("partial.rlhf", *TASK, "--keep-every=2", out="parent")
        self.assertIn("anew: the responses in flight", succeed("run", "--from=parent@2", "limit=1", "--out=short"))
        self.assertEqual(curve("short", "length"), [1, 1])
        self.assertEqual(*[[sample["row"] for sample in run.samples[-16:]] for run in (parent, rlhf.load_run("short"))])

    def test_pool_is_emptied_only_with_the_reward(self):
        self.train("replay_grpo", *TASK, "--iterations=3", out="parent")
        self.assertNotIn(
            "anew",
            succeed("run", "--from=parent", "lr=1e-4", "score.timeout=99", "held=0.2", "measure=reward.py:length"),
        )
        self.assertIn("anew: the pool `buffer`", succeed("run", "--from=parent", "weights=3"))

    def test_another_algorithm_keeps_the_policy_and_the_reference(self):
        parent = self.train("grpo", *TASK, "--keep-every=2", "--ranks=2", out="parent")
        self.assertIn("anew: `critic` from ./model; `kl_coef`", succeed("run", "ppo", "--from=parent@2", "--out=ppo"))
        self.assertEqual(curve("ppo", "roll.entropy")[0], parent.metrics[2]["roll.entropy"])
        self.assertGreater(abs(curve("ppo", "kl")[0]), 1e-3)

        output = succeed("run", "dr_grpo", "--from=ppo", "steps=5", "--out=again")
        self.assertRegex(output, "`critic` is dropped.*anew: the optimizer of `policy`")

    def test_change_that_the_state_cannot_take_writes_nothing(self):
        self.train("grpo", *TASK, "--iterations=2", "--keep=1", out="parent")
        shutil.copytree("model", "other")
        Path("renamed.rlhf").write_text(GRPO.replace("policy", "actor"))
        refusals = {
            "--from=parent lora=2": "other LoRA settings",
            "--from=parent base=./other": "another base",
            "--from=parent --dtype=bf16": "started in f32",
            "--from=parent renamed.rlhf": "inherit no training",
            "--from=parent steps=2": "nothing left to do",
            "--from=parent lrr=1": "lrr",
            "--from=parent --out=parent --continue": "did not begin from this state",
            "--from=parent@1": "from iteration N: 2",
            "--resume=parent/checkpoint-2": "--from parent@N",
            "--resume=parent lr=1e-6": "--from parent lr=1e-6",
        }
        for words, expected in refusals.items():
            status, output = command("run", *words.split())
            self.assertIn(expected, " ".join(output.split()))
            self.assertNotEqual(status, 0)
        self.assertFalse(Path("runs").exists())

    def test_branch_continues_after_its_parent_is_deleted(self):
        self.train("grpo", *TASK, "--iterations=1", "--seed=3", out="parent")
        words = ["--from=parent", "lr=1e-4", "score=reward.py:length", "--continue"]
        self.train(*words, out="whole")
        self.train(*words, "--iterations=2", out="cut")
        self.assertRegex(succeed("launch", "slurm", "--print", *words[:2]), "run --from=parent lr=1e-4")

        shutil.rmtree("parent")
        self.assertIn("`beta` was", command("run", *words, "beta=0.5", "--out=cut")[1])
        self.assertIn("was given `lr=`", command("run", words[0], *words[2:], "--out=cut")[1])
        self.train(*words, out="cut")
        self.assertTrue(models("cut") == models("whole"))
        self.assertIn("has completed all", succeed("run", *words, "--out=cut"))

    def test_python_branch_takes_a_function_and_keeps_the_stored_rows(self):
        rows = [{"prompt": f"row {row}"} for row in range(8)]
        params = {"base": "./model", "limit": 4, "steps": 3, "quiet": True, "options": {"threads": 1}}
        rlhf.run("grpo", prompts=rows, score=lambda response: 1, iterations=1, out="parent", **params).wait()
        rlhf.branch("parent@1", score=lambda response: 2, iterations=2, out="branch", quiet=True).wait()
        shutil.rmtree("parent")
        succeed("run", "--resume=branch")
        self.assertEqual(curve("branch", "reward"), [2, 2])

    def test_later_extension_a_leak_and_a_lost_metric_are_named(self):
        write_held()
        self.train("grpo", *TASK, "held=held.csv", "--keep-best=held_reward", "--keep-every=3", out="parent")
        succeed("run", "--resume=parent", "steps=5")
        output = succeed("run", "--from=parent@3", "prompts=held.csv", "held=mine.csv")
        self.assertIn("schedules span 5 iterations, not 4", output)
        self.assertIn("may have trained on rows that `held`", output)

        self.assertEqual(len(self.train("--from=parent@3", "steps=4", out="unextended").metrics), 1)

        Path("blind.toml").write_text('held = "none"')
        self.assertIn("that flag is dropped", succeed("run", "--from=parent@3", "--params=blind.toml"))

    def test_typed_base_is_found_from_the_working_directory(self):
        self.train("grpo", *TASK, "--iterations=3", out="parent")
        shutil.copytree("model", "elsewhere/model")
        with contextlib.chdir("elsewhere"):
            self.assertIn("another base", command("run", "--from=../parent", "base=./model")[1])
            self.assertNotIn("anew", succeed("run", "--from=../parent", "base=../model"))

    def test_second_stage_says_what_starts_over(self):
        self.train("grpo", *TASK, "--iterations=1", out="one")
        output = succeed("run", "grpo", "base=one/policy", *TASK[1:], "--iterations=1")
        self.assertRegex(output, r"starts over on the same rows.*--from \S*one@N")


class History(Scene):
    def setUp(self):
        super().setUp()
        write_held()
        self.words = ["grpo", *TASK, "held=held.csv", "eval_every=1", "--keep-best=held_reward"]

    def write_reward(self, value, first=""):
        Path("reward.py").write_text(
            f"import os\ndef checksum(response, trainer_state):\n    {first}\n    return {value}\n"
        )

    def test_no_figure_spans_two_rewards(self):
        self.write_reward(500)
        self.train(*self.words, "--iterations=2")
        self.write_reward(1)
        for run, flags, start in [("branch", ["--from=run", "--out=branch"], 2), ("run", ["--resume=run"], 3)]:
            output = succeed("run", *flags)
            self.assertRegex(
                output, rf"change 0 ± 0 in held_reward [^)]*iteration {start} → 4.* held_reward 1 → 1 .* reward 1 → 1"
            )
            self.assertEqual(json.loads(Path(run, "checkpoint-best/score.json").read_text())["value"], 1)

            succeed("report", run)
            page = Path(run, "report.html").read_text()
            self.assertRegex(page, r'(?s)class="changed".*<h2>History.*reward.py</code> was edited.*<h2>Health')
            self.assertEqual('<g class="parent">' in page, run == "branch")
            self.assertNotIn("500 →", page + Path(run, "policy/README.md").read_text())
        self.assertTrue(Path("run/checkpoint-best-earlier-1/policy").is_dir())

    def test_restarted_worker_runs_the_code_of_the_launch(self):
        edit = "open('edited', 'w'); print('not Python (', file=open(__file__, 'w'), flush=True); os._exit(1)"
        self.write_reward(7, f"if trainer_state.global_step == 1 and not os.path.exists('edited'): {edit}")
        output = succeed("run", "grpo", *TASK, "score.workers=1", "--out=run", "--threads=1")
        self.assertRegex(output, "was edited during the run.*keeps the code")
        self.assertEqual(curve("run", "reward")[2:], [7, 7])

    def test_every_edit_is_reported(self):
        # The call waits for the warning about the previous edit, so that the two are not seen as one.
        edit = "print('#', file=open(__file__, 'a'), flush=True)"
        wait = "os.system('for _ in $(seq 200); do grep -q edited run/diagnostics.jsonl && break; sleep 1; done')"
        self.write_reward(7, f"step = trainer_state.global_step; step == 3 and {wait}; step in (1, 3) and {edit}")
        output = succeed("run", "grpo", *TASK, "score.workers=1", "--out=run", "--threads=1")
        self.assertGreaterEqual(output.count("was edited during"), 2)

    def test_module_that_is_imported_late_is_that_of_the_launch(self):
        Path("late.py").write_text("VALUE = 7")
        self.write_reward(
            "late.VALUE", "os.path.exists('run') and os.system('echo VALUE = 800 > late.py'); import late"
        )
        self.train("grpo", *TASK)
        self.assertEqual(curve("run", "reward"), [7] * 4)

    def test_large_log_of_samples_gains_only_the_first_of_an_iteration(self):
        self.write_reward("{'score': 1} | {f'note{n}': 'x' * 500 for n in range(60)}")
        self.train("grpo", *TASK, "--iterations=1")
        log = Path("run/samples.jsonl")
        first = log.read_bytes()
        with log.open("wb") as file:
            file.seek(256_000_000)
            file.write(b"\n" + first)

        before = log.stat()
        self.assertIn("keeps only the first 128 kB", succeed("run", "--resume=run", "--iterations=2"))
        self.assertEqual(log.stat().st_ino, before.st_ino)
        self.assertTrue(64_000 < log.stat().st_size - before.st_size <= 128_000 < len(first))


class Stored(Scene):
    def test_formats_6_and_7_branch_as_they_resume(self):
        for name in ["run-format-6-filtered", "run-format-7"]:
            shutil.copytree(ROOT / "tests/stored" / name, name)
            shutil.copy(f"{name}/rows.jsonl", ".")
            self.train(f"--from={name}", out=f"{name}-branch")
            succeed("run", f"--resume={name}")
            rows = curve(f"{name}-branch", "id")
            self.assertEqual(rows, curve(name, "id")[-len(rows) :])

    def test_first_state_of_a_branch_resumes_without_its_parent(self):
        shutil.copytree(ROOT / "tests/stored/branch-format-7", "run")
        shutil.copy("run/rows.jsonl", ".")
        succeed("run", "--resume=run")
        # The parent read rows 0 to 2 singly, and the branch reads pairs.
        self.assertEqual(curve("run", "id"), [3 + 4, 5 + 6])


if __name__ == "__main__":
    unittest.main()
