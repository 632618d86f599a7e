"""A saved model in transformers and PEFT, prompted by the code of its card. `tasks.rs` starts these tests."""

import contextlib
import io
import json
import re
import sys
import unittest
from pathlib import Path

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tasks"))

from peft import AutoPeftModelForSequenceClassification
from row_identities import succeed
from runs import SMALL, Scene, write_rows
from transformers import AutoModelForSequenceClassification, AutoTokenizer


def run_card(folder):
    """The variables that the example of a model card leaves."""
    [code] = re.findall(r"```python\n(.*?)```", Path(folder, "README.md").read_text(), re.DOTALL)
    variables = {}
    with contextlib.chdir(folder), contextlib.redirect_stdout(io.StringIO()):
        exec(code.replace("max_new_tokens=512", "max_new_tokens=1"), variables)  # noqa: S102
    return variables


class Cards(Scene):
    def test_card_of_an_exported_model_and_of_an_adapter_gives_the_prompt_of_the_run(self):
        write_rows("rows.jsonl", [{"prompt": "Your prompt", "completion": "a"}] * 4)
        for index, settings in enumerate([['system=it\'s "brief"'], ["form=plain"]]):
            words = ["sft", *SMALL, "demos=rows.jsonl", "lora=2", *settings]
            self.train(*words, out=f"run{index}")
            self.assertIn("the run's prompting", succeed("export", f"run{index}", f"exported{index}"))

            shown = succeed("check", *words, "--show-rows=1", "--format=json")
            ids = [int(token) for token in re.search(r'"ids": ?\[(.*?)\]', shown)[1].split(",")]
            for folder in [f"exported{index}", f"run{index}/policy-adapter"]:
                prompt = run_card(folder)["inputs"]["input_ids"][0].tolist()
                self.assertEqual(prompt, ids[: len(prompt)])
                self.assertLessEqual(len(ids) - len(prompt), 3, "only the answer and its end follow")

    def test_adapter_of_a_reward_model_scores_a_padded_batch_as_the_merged_model_does(self):
        write_rows("pairs.jsonl", [{"prompt": "what?", "chosen": "a", "rejected": "b b b"}] * 4)
        # As in SmolLM2, the base pads with its end token.
        config = json.loads(Path("model/config.json").read_text())
        Path("model/config.json").write_text(json.dumps(config | {"pad_token_id": config["eos_token_id"]}))
        self.train("reward", *SMALL, "pairs=pairs.jsonl", "lora=2", "lr=1e-2", "steps=4")

        def scores(model, folder, texts):
            batch = AutoTokenizer.from_pretrained(folder)(texts, padding=True, return_tensors="pt")
            return model(input_ids=batch["input_ids"], attention_mask=batch["attention_mask"]).logits[:, 0]

        merged = AutoModelForSequenceClassification.from_pretrained("run/judge")
        plain = AutoPeftModelForSequenceClassification.from_pretrained("run/judge-adapter", num_labels=1)
        card = run_card("run/judge-adapter")
        texts = ["what? a", "what? b b b b"]
        ended = [text + card["tokenizer"].eos_token for text in texts]
        for adapted, batch in [(card["model"], ended), (plain, texts)]:
            expected = scores(merged, "run/judge", batch)
            self.assertNotAlmostEqual(*expected.tolist(), places=3)
            torch.testing.assert_close(scores(adapted, "run/judge-adapter", batch), expected, atol=1e-4, rtol=0)


if __name__ == "__main__":
    unittest.main()
