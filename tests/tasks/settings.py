"""Prompts as values, and paths by their origin, through the executable. `tasks.rs` starts these tests."""

import json
import re
import shutil
import unittest
from pathlib import Path

from runs import ROOT, SMALL, Scene, command, weights, write_rows

HINT = " Answer with one number."
TASK = """
data rows = csv("mine.csv") { prompt: text }
fn score(roll: rollout) = chars(roll.text)
"""
FOLDERS = [".", "programs", "tasks", "params"]


def diagnostics(*words):
    _, output = command("check", *words, "--no-scripts", "--format=json")
    return [json.loads(line) for line in output.splitlines() if line.startswith("{")]


class Hints(Scene):
    def test_manuals_hint_equals_the_same_text_in_the_rows(self):
        manual = (ROOT / "docs/language/tasks.md").read_text().split("## Changing the prompt")[1]
        program = re.search(r"```rlhf\n(.*?)```", manual, re.DOTALL)[1]
        Path("hint.rlhf").write_text(program)
        Path("no_hint.rlhf").write_text(program.replace("hinted(prompt)", "prompt"))
        Path("chat.rlhf").write_text(TASK + "fn prompt() = chat(prompt)\n")
        Path("plain.rlhf").write_text(TASK + "fn prompt() = prompt\n")
        tasks = [
            ["prompts=mine.csv", "system=MARK"],
            ["prompts=mine.csv", "form=plain"],
            ["prompts=turns.jsonl", "system=MARK"],
            ["task=chat.rlhf", "system=MARK"],
            ["task=plain.rlhf"],
        ]

        for index, task in enumerate(tasks):
            samples = []
            for name, question in [("hint", "what?"), ("no_hint", "what?" + HINT)]:
                Path("mine.csv").write_text("prompt\n" + f"{question}\n" * 4)
                turns = [("user", "hi"), ("assistant", "yes"), ("user", question)]
                write_rows("turns.jsonl", [{"prompt": [{"role": role, "content": text} for role, text in turns]}] * 4)
                self.train(f"{name}.rlhf", *SMALL, *task, "score=reward.py:length", "stop=e", out=f"{name}-{index}")
                samples.append(Path(f"{name}-{index}/samples.jsonl").read_text())

            with self.subTest(task):
                self.assertEqual(samples[0], samples[1])
                self.assertIn(HINT, samples[0])
                self.assertEqual("MARK" in samples[0], "system=MARK" in task)

    def test_further_prompt_of_a_file_may_be_text_or_messages(self):
        trained = []
        for index, hinted in enumerate(["it is a", [{"role": "user", "content": "it is a"}], "it is b"]):
            write_rows("rows.jsonl", [{"system": "so", "prompt": "what?", "hinted_prompt": hinted}] * 4)
            words = ["opsd", *SMALL, "prompts=rows.jsonl", "score=reward.py:length", "lr=1e-2"]
            trained.append(weights(self.train(*words, out=f"run-{index}")))
        self.assertTrue(trained[0] == trained[1] != trained[2])

    def test_system_message_makes_plain_text_the_users_message(self):
        program = (ROOT / "algorithms/grpo.rlhf").read_text()
        Path("mine.rlhf").write_text(program.replace("policy, prompt)", 'policy, chat(prompt, system: "so"))'))
        self.train("mine.rlhf", *SMALL, "prompts=mine.csv", "score=reward.py:length", "form=plain", "steps=1")
        roles = re.findall(r'"role":"([^"]*)"', Path("run/samples.jsonl").read_text())
        self.assertEqual(set(roles), {"system", "user"})


class Paths(Scene):
    def write_inputs_in_every_folder(self):
        self.train_reward_model()
        Path("chat.jinja").write_text("{% for message in messages %}{{ message.content }}\n{% endfor %}")
        Path("task.rlhf").write_text(TASK + "fn prompt() = chat(prompt)\n")
        for folder in FOLDERS[1:]:
            for model in ("model", "rm"):
                shutil.copytree(model, f"{folder}/{model}")
            for file in ("mine.csv", "reward.py", "chat.jinja", "task.rlhf"):
                shutil.copy(file, folder)
        shutil.copy(ROOT / "algorithms/grpo.rlhf", "programs/mine.rlhf")

    def assert_reads_from(self, folder, *words):
        """Starts a run, continues it, and looks at the files that its ranks were given."""
        words = ["programs/mine.rlhf", "batch=4", "limit=4", "steps=3", *words, "--continue"]
        shutil.rmtree("run", ignore_errors=True)
        for iterations in (1, 2):
            self.train(*words, f"--iterations={iterations}")
            job = json.loads(Path("run/job.json").read_text())
            graph = job["graph"]
            code = re.search(r'"file": "([^"]*reward.py)"', json.dumps(graph["rewards"]))[1]
            paths = [graph["data"][0]["path"], code, graph["models"][0]["template"], *job["checkpoints"]]

            names = ["mine.csv", "reward.py", "chat.jinja", "model", "rm/judge"]
            read = {Path(job["base"], path).resolve() for path in paths}
            self.assertEqual(read, {Path(folder, name).resolve() for name in names}, words)

    def test_every_input_is_read_from_the_folder_of_its_origin(self):
        self.write_inputs_in_every_folder()
        inputs = {"base": "./model", "template": "chat.jinja", "score": "reward.py:length,./rm"}
        for rows in ({"prompts": "mine.csv"}, {"task": "task.rlhf"}):
            given = (inputs | rows).items()
            Path("params/run.toml").write_text("".join(f'{name} = "{value}"\n' for name, value in given))
            self.assert_reads_from(".", *(f"{name}={value}" for name, value in given))
            self.assert_reads_from("params", "--params=params/run.toml")

        with Path("tasks/task.rlhf").open("a") as task:
            task.write('param base: checkpoint = "./model"\nparam template: path = "chat.jinja"\n')
            task.write('fn default_score() = "reward.py:length,./rm"\n')
        self.assert_reads_from("tasks", "task=tasks/task.rlhf")

        [warning] = [found for found in diagnostics("programs/mine.rlhf", "base=./model") if found["code"] == "L019"]
        self.assertIn("programs/model", warning["message"])

    def test_messages_point_at_the_argument_and_into_no_shipped_file(self):
        Path("other.csv").write_text("subject,team\na,b\n")
        Path("system.txt").write_text("Be brief.")
        mistakes = "prompts=absent.csv prompts=other.csv score=absent.py:f base=./absent template=absent.jinja"
        for word in [
            *mistakes.split(),
            "task=absent.rlhf",
            "group=1",
            "bits=4",
            "lr=0.01",
            "image_tokens=64",
            "system=system.txt",
        ]:
            Path("run.toml").write_text('{} = "{}"\n'.format(*word.split("=")))
            others = [] if word.startswith("base=") else ["base=./model"]
            for argument, origin in [(word, "command line"), ("--params=run.toml", "run.toml")]:
                with self.subTest(word, origin=origin):
                    found = [one for one in diagnostics("grpo", *others, argument) if one["level"] != "hint"]
                    files = {Path(label["file"]).name for one in found for label in one["labels"]}
                    self.assertEqual(files - {"other.csv"}, {origin}, found)

    def test_task_keeps_its_rows_beside_a_held_out_file_of_the_same_name(self):
        Path("tasks").mkdir()
        Path("tasks/mine.csv").write_text("prompt\n" + "of the task\n" * 4)
        Path("tasks/task.rlhf").write_text(TASK + "fn prompt() = chat(prompt)\n")
        shutil.copy(ROOT / "algorithms/grpo.rlhf", "mine.rlhf")

        self.train("mine.rlhf", *SMALL, "task=tasks/task.rlhf", "held=mine.csv")

        self.assertIn("of the task", Path("run/samples.jsonl").read_text())
        self.assertNotIn("of the task", Path("run/eval-rows/0.jsonl").read_text())

    def test_plain_form_is_named_on_rows_of_messages(self):
        write_rows("chats.jsonl", [{"prompt": [{"role": "user", "content": f"{n}+1="}]} for n in range(4)])
        words = ["grpo", "base=./model", "score=reward.py:length", "form=plain"]
        self.assertIn("L002", [found["code"] for found in diagnostics(*words, "prompts=chats.jsonl")])
        self.assertNotIn("L002", [found["code"] for found in diagnostics(*words, "prompts=mine.csv")])

    def test_reward_that_a_method_only_reports_gets_no_warning(self):
        for program in ["opsd", "ttrl"]:
            for words in [[], ["score=reward.py:length"]]:
                codes = {found["code"] for found in diagnostics(program, "base=./model", *words)}
                self.assertFalse(codes & {"M121", "L008"}, (program, words))

    def test_ppo_stops_if_a_reward_changes_its_base(self):
        shutil.copytree("model", "runs/sft/policy")
        words = ["ppo", "prompts=mine.csv", "score=reward.py:length"]
        self.assertRegex(command("check", *words, "--format=concise")[1], r"error\[L019\]")
        self.assertNotIn("L019", [found["code"] for found in diagnostics(*words, "base=./model")])


if __name__ == "__main__":
    unittest.main()
