"""Teachers that a run loads, with tiny models: the held-out divergence, templates and images. `tasks.rs` starts these tests."""

import json
import shutil
import unittest
from pathlib import Path

from files import CHAT_TEMPLATE, FIXTURES, write_checkpoint
from runs import SMALL, Scene, command, weights, write_rows
from user_code import image_uri

DISTILL = ["distill", *SMALL, "steps=1", "prompts=mine.csv", "teacher_at=./teacher"]


def said(*words: str) -> str:
    return " ".join(command(*words)[1].replace("│", " ").split())


class WithTeacher(Scene):
    def setUp(self) -> None:
        super().setUp()
        write_checkpoint(FIXTURES / "qwen3", Path("teacher"), {})


class Divergence(WithTeacher):
    def test_held_out_prompts_need_no_reward(self) -> None:
        for held in ("held=0.25", "held=none"):
            self.assertIn("no problems", said("check", *DISTILL, held))

        first = self.train(*DISTILL, "held=0.25").evals[0]
        self.assertGreater(first["held_kl"], 1e-3)
        self.assertNotIn("held_reward", first)

        itself = self.train(*DISTILL[:-1], "teacher_at=./model", "held=0.25", out="itself").evals[0]
        self.assertAlmostEqual(itself["held_kl"], 0, places=5)

    def test_score_and_measure_share_a_greedy_evaluation_beside_it(self) -> None:
        rewards = ["score=reward.py:checksum", "measure=reward.py:checksum"]
        first = self.train(*DISTILL, "held=0.25", *rewards).evals[0]
        self.assertIn("held_kl", first)
        self.assertEqual(first["held_reward"], first["held_measure"])


class Templates(WithTeacher):
    def test_check_warns_of_a_template_that_renders_the_prompts_differently(self) -> None:
        template = Path("teacher/chat_template.jinja")
        template.write_text("{# The same text. #}" + CHAT_TEMPLATE)
        self.assertNotIn("M120", said("check", *DISTILL))

        template.write_text("x" + CHAT_TEMPLATE)
        self.assertIn("`teacher` reads prompts in the chat template of `student`", said("check", *DISTILL))
        self.assertEqual(command("check", *DISTILL)[0], 0)
        self.assertNotIn("M120", said("check", *DISTILL, f"template={template}"))
        self.assertNotIn("M120", said("check", *DISTILL, "form=plain"))

    def test_check_warns_of_an_end_token_that_the_student_ignores(self) -> None:
        Path("model/generation_config.json").write_text(json.dumps({"eos_token_id": [2, 0, 3]}))
        self.assertIn("`<|c|>` is an end token of `teacher`, but not of `student`", said("check", *DISTILL))


class Images(Scene):
    def test_text_teacher_is_refused_only_for_the_images_of_its_own_rows(self) -> None:
        shutil.rmtree("model")
        write_checkpoint(FIXTURES / "vision/qwen3_vl", Path("model"), {})
        write_checkpoint(FIXTURES / "qwen3", Path("teacher"), {})
        for file in ("tokenizer.json", "tokenizer_config.json"):
            shutil.copy(Path("model", file), "teacher")
        pictures = [
            {"prompt": f"what{row}?", "images": [image_uri(row)], "data_source": "pictures"} for row in range(8)
        ]
        texts = [{"prompt": f"who{row}?", "images": [], "data_source": "texts"} for row in range(8)]
        write_rows("rows.jsonl", [*pictures[:6], *texts[:6]])
        write_rows("held.jsonl", [*pictures[6:], *texts[6:]])
        words = ["multi_distill", *SMALL, "steps=3", "prompts=rows.jsonl", "held=held.jsonl"]
        words += ["teacher_at=./teacher", "expert_at=./model"]

        run = self.train(*words, "subject=pictures")
        self.assertGreater(run.evals[0]["held_kl"], 0)
        self.assertTrue(weights(self.train(*words, "subject=pictures", "--inspect=1,2,3", out="seen")) == weights(run))
        apart = self.train(*words, "subject=pictures", "--layout=d2", out="apart")
        self.assertAlmostEqual(apart.evals[0]["held_kl"], run.evals[0]["held_kl"], places=4)

        self.assertRegex(said("check", *words, "subject=texts"), "D328.*the model gets an image")


if __name__ == "__main__":
    unittest.main()
