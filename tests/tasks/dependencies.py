"""What an edit, a branch or a next stage keeps and discards. `tasks.rs` starts these tests.

With a learning rate of 0 the model never changes. Any gain is then false, and so is any importance ratio other than 1.
"""

import hashlib
import json
import re
import shutil
import unittest
from pathlib import Path

import rlhf
from row_identities import conversation, succeed
from runs import ROOT, SMALL, Scene, command, write_rows

REWARD = "def score(response, weight):\n    return (sum(response.encode()) % 7 + 1) * weight\n"
MEASURE = "def measure(response):\n    return len(response)\n"
TEMPLATE = "{% for m in messages %}{{ m.role + ': ' + m.content + eos_token }}{% endfor %}{{ 'assistant: ' * add_generation_prompt }}"

# A ratio that is off by more than this clip range shows in `policy.clipped`.
RL = ["prompts=rows.jsonl", "score=reward.py:score", "group=3", "clip=0.001"]
PROGRAMS = {"grpo": RL, "ppo": RL, "replay_grpo": RL, "dpo": ["pairs=rows.jsonl"]}
COLUMNS = {name: ["prompt", "chosen", "rejected"] if name == "dpo" else ["prompt", "weight"] for name in PROGRAMS}
COMMON = ["base=./model", "batch=2", "limit=6", "lr=0", "steps=4", "held=0.25", "eval_every=1", "--iterations=2"]

# Other values of the settings that are not numbers or choices.
OTHER_TEXTS = {
    "base": "./copy",
    "critic_at": "./copy",
    "judge_at": "./copy",
    "template": "other.jinja",
    "stop": "e",
    "system": "be brief",
    "weights": "3",
    "judge_model": "big",
    "judge_url": "http://127.0.0.1:1/v1",
    "rubric": "be strict",
    "answer_pattern": "(a)",
    "prompts": "other.jsonl",
    "pairs": "other.jsonl",
    "held": "0.5",
    "score": "measure.py:measure",
    "task": "prompts",
}
# With these, evaluations sample, so that their noise looks like a gain.
SAMPLED_EVALUATION = ["eval_temperature", "eval_samples"]


def rows(count=24):
    return [
        {"prompt": f"what is {n}?", "chosen": f"a{n}", "rejected": "no", "weight": 1, "note": n} for n in range(count)
    ]


def declared_settings(run):
    """The type and the value of each shared setting, and of each param of the run's program."""
    shared = re.findall(
        r"^param (\w+): (.*?)(?: in .*?)?(?: = (.*))?$", (ROOT / "stdlib/std/settings.rlhf").read_text(), re.MULTILINE
    )
    settings = {
        name: (kind, json.loads(value) if re.fullmatch(r"\d+|true|false", value) else value.strip('"'))
        for name, kind, value in shared
    }
    params = json.loads(Path(run, "job.json").read_text())["graph"]["params"]
    return settings | {param["name"]: (param["ty"], param["value"]) for param in params}


def other_value(name, kind, value):
    if kind == "bool":
        return str(not value).lower()
    # The default of a setting that the program does not read may be a formula.
    value = 0 if kind in ("int", "float") and isinstance(value, str) else value
    if kind == "int":
        return {"bits": 4, "prompt_limit": 99, "image_tokens": 64}.get(name) or value + 1
    if kind == "float":
        return 0.6 * value or 0.5
    if kind.startswith('"'):
        return next(choice for choice in kind.split('"')[1::2] if choice != value)
    return OTHER_TEXTS[name]


class Edits(Scene):
    def setUp(self):
        super().setUp()
        write_rows("rows.jsonl", rows())
        Path("reward.py").write_text(REWARD)
        Path("measure.py").write_text(MEASURE)

    def continue_both_ways(self, *settings):
        """Branches from the run `parent` and resumes a copy of it. Yields the folder and the output of each that is not refused."""
        for folder in ["branch", "resumed"]:
            shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree("parent", "resumed")
        for folder, flags in [("branch", ["--from=parent", "--out=branch"]), ("resumed", ["--resume=resumed"])]:
            status, output = command("run", *flags, *settings, "--threads=1")
            if status == 0:
                yield folder, output
            else:
                self.assertNotRegex(output, "panicked|bug report")


class Property(Edits):
    programs = ("replay_grpo",)

    def assert_sound(self, folder, output, is_greedy=True):
        run = rlhf.load_run(folder)
        if "clip" in run.manifest["params"]:
            self.assertEqual({step["policy.clipped"] for step in run.metrics} - {None}, {0}, output)
        if is_greedy:
            changes = [float(change) for change in re.findall(r"^ +change +(\S+)", output, re.MULTILINE)]
            means = [float(a) - float(b) for a, b in re.findall(r"(\S+) → (\S+) +\(eval", output)]
            self.assertTrue(changes and means, output)
            self.assertLess(max(map(abs, changes + means)), 1e-4, output)

    def start(self, program):
        shutil.rmtree("parent", ignore_errors=True)
        return self.train(program, *PROGRAMS[program], *COMMON, out="parent")

    def test_no_setting_gives_a_gain_or_a_wrong_ratio(self):
        shutil.copytree("model", "copy")
        Path("other.jinja").write_text(TEMPLATE)
        write_rows("other.jsonl", [row | {"weight": 2} for row in rows(30)])
        for program in self.programs:
            self.start(program)
            settings = declared_settings("parent")
            del settings["lr"]

            accepted = set()
            for name, (kind, value) in settings.items():
                with self.subTest(program=program, setting=name):
                    for folder, output in self.continue_both_ways(f"{name}={other_value(name, kind, value)}"):
                        self.assert_sound(folder, output, name not in SAMPLED_EVALUATION)
                        accepted.add(name)
            self.assertGreater(len(accepted), len(settings) / 2, settings.keys() - accepted)

    def test_no_cell_and_no_code_gives_a_gain_or_a_wrong_ratio(self):
        for program in self.programs:
            write_rows("rows.jsonl", rows())
            Path("reward.py").write_text(REWARD)
            held = {row["responses"][0]["prompt"][-1]["content"] for row in self.start(program).eval_rows}
            trained = {row["prompt"] for row in rows()} - held

            for column in [*COLUMNS[program], "code"]:
                edited = [
                    row | {column: row.get(column, 1) * 3} if row["prompt"] in (min(held), min(trained)) else row
                    for row in rows()
                ]
                write_rows("rows.jsonl", rows() if column == "code" else edited)
                Path("reward.py").write_text(REWARD.replace("% 7", "% 5") if column == "code" else REWARD)
                with self.subTest(program=program, edit=column):
                    outcomes = list(self.continue_both_ways())
                    self.assertEqual(len(outcomes), 2)
                    for folder, output in outcomes:
                        self.assert_sound(folder, output)


class PropertyOfOtherPrograms(Property):
    programs = ("grpo", "ppo", "dpo")


# The pool and the state of a row depend on the reward, and the responses in flight do not.
KEEPER = """
use std.settings { base, limit, steps }
use task.prompts { prompts, prompt, score }

data buffer = pool(size: 64) { earned: float }
model policy = causal(base, optim: adamw(0))
state latest: float[prompts] = 0
state total: float = 0

step over prompts[B: 2], buffer[R: 64], iterations: steps, shuffle: false {
  roll = generate(policy, prompt, stale: 0..2)[G: 2, T: ..limit]
  r    = score(roll)
  train policy { minimize -mean(exp(logp(policy, roll) - roll.logp) * (r - mean(r, G))) }
  next buffer = append(B, earned: mean(r, G))
  next latest = mean(r, G)
  next total = total + 1
  log pooled: count(buffer.earned), known: count(latest > 0), total: total
}
"""


class StoredValues(Edits):
    def setUp(self):
        super().setUp()
        write_rows("rows.jsonl", rows(4))
        write_rows("held.jsonl", rows(28)[4:])
        Path("keeper.rlhf").write_text(KEEPER)
        self.words = [
            "keeper.rlhf",
            "base=./model",
            "limit=6",
            "steps=4",
            "prompts=rows.jsonl",
            "score=reward.py:score",
        ]
        self.words += ["held=held.jsonl", "measure=measure.py:measure", "eval_every=1", "--keep-best=held_reward"]

    def start(self, *words):
        self.train(*self.words, *words, "--iterations=2", out="parent")

    def assert_kept(self, expected, *settings):
        """Checks the entries of the pool, the rows with a state and the scalar state in the third iteration. Returns the outputs."""
        outputs = []
        for folder, output in self.continue_both_ways(*settings):
            [third] = [step for step in rlhf.load_run(folder).metrics if step["iteration"] == 3]
            self.assertEqual([third["pooled"], third["known"], third["total"]], expected, output)
            outputs.append(" ".join(output.split()))
        self.assertEqual(len(outputs), 1 if any("=" in word and word[0] != "-" for word in settings) else 2)
        return outputs

    def test_column_that_nothing_reads_discards_nothing(self):
        self.start()
        write_rows("rows.jsonl", [row | {"note": "new"} for row in rows(4)])
        write_rows("held.jsonl", [row | {"note": "new"} for row in rows(28)[4:]])
        branch, resumed = self.assert_kept([4, 2, 2])
        self.assertNotIn("anew", branch + resumed)
        self.assertRegex(resumed, r"24 prompts, iteration 0 → 4.*\(eval, iteration 0 → 4\)")
        self.assertFalse(Path("resumed/checkpoint-best-earlier-1").exists())

    def test_settings_that_no_stored_value_reads_discard_nothing(self):
        self.start()
        [output] = self.assert_kept([4, 2, 2], "eval_every=2", "held_rows=5", "score.timeout=99", "steps=5")
        self.assertNotIn("anew", output)

    def test_code_of_the_measure_restarts_only_the_gain(self):
        self.start()
        Path("measure.py").write_text(MEASURE + "# edited\n")
        branch, resumed = self.assert_kept([4, 2, 2])
        self.assertNotIn("anew", branch + resumed)
        self.assertIn("iteration 3 → 4", resumed)

    def test_code_of_the_reward_discards_the_pool_and_the_states_of_rows(self):
        self.start()
        Path("reward.py").write_text(REWARD.replace("% 7", "% 5"))
        for output in self.assert_kept([0, 0, 2], "--ranks=2"):
            self.assertIn("anew: `latest`; the pool `buffer`", output)

    def test_edit_still_counts_after_a_launch_that_saved_nothing(self):
        self.start()
        Path("reward.py").write_text(REWARD.replace("% 7", "% 5"))
        shutil.copytree("parent/resume-state", "saved")
        succeed("run", "--resume=parent", "--iterations=3")
        shutil.rmtree("parent/resume-state")
        Path("saved").rename("parent/resume-state")
        self.assert_kept([0, 0, 2])

    def test_edit_still_counts_after_a_launch_that_was_killed_while_it_loaded(self):
        self.start()
        Path("reward.py").write_text(REWARD.replace("% 7", "% 5"))
        checksum = hashlib.sha256(Path("reward.py").read_bytes()).hexdigest()
        Path("parent/.imports").mkdir()
        Path("parent/.imports/record").write_text(json.dumps({"kind": "code", "path": "reward.py", "sha256": checksum}))
        self.assert_kept([0, 0, 2])

    def test_reward_that_loads_code_by_its_path_depends_on_every_file(self):
        Path("reward.py").write_text(REWARD + "import importlib\nimportlib.import_module('measure')\n")
        self.start()
        Path("measure.py").write_text(MEASURE + "# edited\n")
        self.assert_kept([0, 0, 2])

    def test_cell_that_a_reward_takes_discards_only_its_row(self):
        signatures = {
            "weight": "def score(response, weight):\n    return float(weight)",
            "Weight": "def score(completions, **kwargs):\n    return [float(cell) for cell in kwargs['weight']]",
            "answer": "def score(solution_str, ground_truth):\n    return float(ground_truth)",
            "extra_info": "def score(solution_str, ground_truth=0, extra_info=0):\n    return float(extra_info)",
        }
        for column, code in signatures.items():
            with self.subTest(column):
                shutil.rmtree("parent", ignore_errors=True)
                Path("reward.py").write_text(code)
                text = f"prompt,{column}\nsame,1\nsame,2\nsame,3\nsame,4\n"
                Path("rows.csv").write_text(text)
                self.words = self.words[:6]
                self.words[4] = "prompts=rows.csv"
                self.start()
                Path("rows.csv").write_text(text.replace("1", "9"))
                for output in self.assert_kept([3, 1, 2]):
                    self.assertIn("1 removed and 1 added", output)
                    self.assertIn("loses 1 of its 4 entries", output)

    def test_rows_are_recognised_when_another_reward_takes_other_columns(self):
        self.start()
        write_rows("rows.jsonl", rows(5))
        Path("noted.py").write_text("def score(response, note):\n    return note\n")
        self.assertIn("0 removed and 1 added", succeed("run", "--from=parent", "score=noted.py:score"))

    def test_gain_covers_the_unchanged_rows(self):
        self.start()
        write_rows("held.jsonl", [row | {"weight": 1 + (at < 4)} for at, row in enumerate(rows(28)[4:])])
        _, resumed = self.assert_kept([4, 2, 2])
        self.assertRegex(resumed, r"change 0 ± 0 .*20 of 24 prompts, iteration 0 → 4.*\(eval, iteration 3 → 4\)")
        self.assertTrue(Path("resumed/checkpoint-best-earlier-1").exists())


class Formats(Scene):
    def resume_edited(self, name):
        """Corrects the cells that only the reward reads, in the first held-out row and the first training row."""
        shutil.copytree(ROOT / "tests/stored" / name, "run")
        shutil.copy("run/reward.py", ".")
        for file in ["rows.jsonl", "held.jsonl"]:
            Path(file).write_text(Path("run", file).read_text().replace('"points": 1}', '"points": 100}'))
        return succeed("run", "--resume=run")

    def test_format_7_keeps_its_rows_and_restarts_its_gain(self):
        output = self.resume_edited("run-format-7-reward")
        self.assertRegex(output, "the gain counts from the next evaluation.*0 removed and 0 added")
        self.assertEqual([step["earned"] for step in rlhf.load_run("run").metrics], [1, 2, 3, 4])
        self.assertRegex(output, "change 0 .*iteration 3 → 4")

    def test_format_8_knows_the_cells_of_its_reward(self):
        output = self.resume_edited("run-format-8")
        self.assertIn("1 removed and 1 added", output)
        self.assertEqual([step["earned"] for step in rlhf.load_run("run").metrics], [1, 2, 100, 3, 4])
        self.assertRegex(output, "change 0 .*iteration 0 → 5")

    def test_format_8_keeps_the_sides_of_rows_that_are_read_differently_now(self) -> None:
        """Its pairs repeat their prompt, have a call after a thought, or have a `system` that a new run refuses."""
        shutil.copytree(ROOT / "tests/stored/run-format-8-pairs", "run")
        for file in ["reward.py", "rows.json"]:
            shutil.copy(Path("run", file), ".")
        self.assertNotIn("has changed", succeed("run", "--resume=run"))

        # The rows are those of the same run without a break, in the version that began it.
        run = rlhf.load_run("run")
        self.assertEqual([step["trained"] for step in run.metrics], [2, 3, 4, 6, 9, 10, 12])
        self.assertEqual([row["held_id"] for row in run.eval_rows], [1, 5, 7] * 8)
        self.assertEqual(len({row["cells_id"] for row in run.eval_rows}), 3)
        self.assertEqual([step["chosen_messages"] for step in run.metrics], [2, 3, 1, 1, 1, 1, 1])


class Stages(Scene):
    def setUp(self):
        super().setUp()
        write_rows("demos.jsonl", [{"prompt": row["prompt"], "completion": row["chosen"]} for row in rows()])
        write_rows("pairs.jsonl", rows())
        self.sft = ["sft", *SMALL, "demos=demos.jsonl", "steps=2", "lr=1e-3"]

    def prompting(self, run):
        return json.loads(Path(run, "prompting.json").read_text())["policy"]

    def test_stage_inherits_the_prompting_of_its_base(self):
        self.train(*self.sft, "system=it's brief", "thinking=false", out="first")
        succeed("export", "first", "exported")
        words = ["dpo", *SMALL[1:], "base=exported", "pairs=pairs.jsonl", "steps=2"]
        output = succeed("run", *words, "--iterations=1", "--continue", "--out=second")
        self.assertIn("thinking=false", output)
        self.assertNotIn("R435", output)
        succeed("run", *words, "--continue", "--out=second")
        self.assertEqual(self.prompting("second"), self.prompting("first"))

        def shown(*words):
            return succeed("check", *words, "--show-rows=1")

        self.assertIn("its brie", shown(*words))
        self.assertNotRegex(shown(*words, "system=none", "thinking=auto"), "brie|R435")
        self.assertNotRegex(shown(*words, "system=new"), "brie|R435")
        self.assertIn("sums.system=", succeed("check", "grpo", "base=first", "task=sums,countdown"))

        # The rows' own message is not doubled. If only some rows have one, the user has to choose.
        system = {"role": "system", "content": "own"}
        own = [row | {"prompt": [system, {"role": "user", "content": row["prompt"]}]} for row in rows()]
        write_rows("pairs.jsonl", own)
        self.assertNotIn("system=", shown(*words))
        write_rows("pairs.jsonl", own + rows())
        self.assertRegex(command("check", *words, "--format=concise")[1], r"error\[R435\]")
        self.assertNotIn("R435", succeed("check", *words, "system=none"))

    def test_stage_and_branch_inherit_the_form_the_stop_string_and_the_message_of_rows(self):
        words = ["grpo", *SMALL[1:], "prompts=mine.csv", "score=reward.py:length", "steps=2", "--iterations=1"]
        self.train(*words, "base=./model", "stop=e", "form=plain", out="first")
        self.train(*words, "base=first", out="second")
        self.assertEqual(self.prompting("second"), self.prompting("first"))

        system = {"role": "system", "content": "be brief"}
        write_rows("chats.jsonl", [{"messages": [system, *conversation(row["prompt"], "a")]} for row in rows()])
        self.train("sft", *SMALL, "demos=chats.jsonl", "steps=1", out="chats")
        succeed("run", "--from=chats", "demos=demos.jsonl", "steps=2", "--out=branch")
        self.assertEqual(self.prompting("branch")["system"], ["be brief"])

    def test_held_out_prompts_are_compared_with_the_rows_of_every_ancestor(self):
        self.train(*self.sft, "held=0.25", out="first")
        words = ["run", "dpo", *SMALL[1:], "pairs=pairs.jsonl", "steps=1"]
        self.assertNotIn("M118", succeed(*words, "base=first", "held=0.25"))
        self.assertRegex(
            succeed(*words, "base=first", "held=0.5").replace(" │", ""), "`first` may have .* 6 of 12 have"
        )

        write_rows("others.jsonl", [{"prompt": f"q{n}", "completion": "a"} for n in range(4)])
        self.train("sft", *SMALL[1:], "base=first", "demos=others.jsonl", out="second")
        Path("demos.jsonl").rename("moved.jsonl")
        output = succeed("run", "sft", *SMALL[1:], "base=second", "demos=moved.jsonl", "held=0.5", "steps=1")
        self.assertRegex(output.replace(" │", ""), "`first` may have .* 6 of 12 have")

    def test_parent_is_compared_without_system_messages_and_named_if_its_file_has_changed(self):
        system = {"role": "system", "content": "be brief"}
        chats = [{"messages": [system, *conversation(row["prompt"], "a")]} for row in rows()]
        write_rows("demos.jsonl", chats)
        self.train(*self.sft, out="first")
        words = ["run", "dpo", *SMALL[1:], "base=first", "pairs=pairs.jsonl", "held=0.25", "system=be brief", "steps=1"]
        self.assertIn("6 of 6 have", succeed(*words).replace(" │", ""))

        write_rows("demos.jsonl", [{"prompt": "other", "completion": "a"}])
        # The summary repeats the warning.
        self.assertEqual(
            succeed(*words).replace(" │", "").count("has changed or is gone since `first` trained on it"), 2
        )

    def test_changed_file_of_the_parent_hides_no_leak_of_the_grandparent(self):
        self.train(*self.sft, out="first")
        write_rows("other.jsonl", [{"prompt": f"other {row}", "completion": "a"} for row in range(8)])
        words = ["sft", *SMALL[1:], "steps=1"]
        self.train(*words, "base=first", "demos=other.jsonl", out="second")
        write_rows("other.jsonl", [{"prompt": "changed", "completion": "a"}])
        self.assertIn("`first` may have", succeed("run", "sft", "base=second", "held=demos.jsonl", "--iterations=0"))

    def test_branch_refuses_a_reference_from_before_its_parent(self):
        self.train(*self.sft, out="first")
        words = ["--from=first", "pairs=pairs.jsonl", "steps=3"]
        self.assertRegex(command("run", "dpo", *words)[1], r"(?s)D315.*`anchor`.*base=first")
        self.assertFalse(Path("runs").exists())

        output = succeed("run", "simpo", *words).replace(" │", "")
        self.assertRegex(
            output, "the parent's settings: [^;]* lr=0.001 .*`base=first` in place of `--from` starts a new stage"
        )

        self.assertEqual(
            self.train("dpo", *SMALL[1:], "base=first", "pairs=pairs.jsonl", "steps=1").metrics[0]["margin"], 0
        )

    def test_leak_is_found_by_the_prompt_and_not_by_a_shared_greeting(self):
        write_rows("held.jsonl", [row | {"chosen": "other"} for row in rows(26)[22:]])
        words = ["base=./model", "limit=99", "held=held.jsonl"]
        self.assertIn("2 of 4 held-out rows", succeed("check", "dpo", "pairs=pairs.jsonl", *words))

        chats = [{"messages": conversation("hi", "yes?", f"q{n}", "a")} for n in range(12)]
        write_rows("demos.jsonl", chats[:8])
        write_rows("held.jsonl", chats[7:])
        self.assertIn("1 of 5 held-out rows", succeed("check", "sft", "demos=demos.jsonl", *words))


if __name__ == "__main__":
    unittest.main()
