"""Opens the reports of real runs in Chromium. The model's vocabulary has markup and a secret, so it samples both.

RLHF_EXECUTABLE=target/quick/rlhf PYTHONPATH=tests/combinations:setup/python python tests/report_pages.py SCREENSHOTS
"""

import contextlib
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

import rlhf
from files import FIXTURES, write_checkpoint
from playwright.sync_api import Browser, Page, sync_playwright

EXECUTABLE = Path(os.environ["RLHF_EXECUTABLE"]).resolve()
SCREENSHOTS = Path(sys.argv.pop(1)).resolve()

SECRET = "xv7zw3ty5yu2ir4ab6"
MARKUP = '"></p><script>ran=1</script><img src=x onerror=ran=1>&amp;'
REWARD = "def score(response):\n    return sum(response.encode()) % 4\n"
RUN = ["rlvr", "base=./model", "prompts=prompts.jsonl", "score=reward.py:score", "limit=12"]


def write_inputs() -> None:
    write_checkpoint(FIXTURES / "llama-tied-gqa", Path("model"), {})
    file = Path("model/tokenizer.json")
    tokenizer = json.loads(file.read_text())
    vocabulary = tokenizer["model"]["vocab"]
    spare = [token for token in vocabulary if len(token) == 2]
    for old, new in zip(spare, ["<", ">", "-", ":", SECRET, ",", ";", MARKUP], strict=True):
        vocabulary[new.replace(" ", "\u0120")] = vocabulary.pop(old)
    file.write_text(json.dumps(tokenizer))

    Path("reward.py").write_text(REWARD)
    for name, numbers in [("prompts", range(16)), ("held", range(16, 56))]:
        rows = [{"prompt": f"use {SECRET}. what is <u>{n} + {n**3}?"} for n in numbers]
        Path(f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))

    rows = [
        {"prompt": f"use {SECRET}. what is <u>{n}?", "data_source": f"{MARKUP} {SECRET} {n % 200}"} for n in range(600)
    ]
    Path("sources.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def train(out: str, *words: str) -> rlhf.RunDir:
    """Runs with the secret in the environment, and writes the report without it."""
    run = [EXECUTABLE, "run", *RUN, *words, "--threads=1", "--quiet", f"--out={out}"]
    subprocess.run(run, env={**os.environ, "JUDGE_API_KEY": SECRET}, check=True)
    subprocess.run([EXECUTABLE, "report", out], check=True)
    return rlhf.load_run(out)


class Reports(unittest.TestCase):
    browser: Browser
    runs: dict[str, rlhf.RunDir]

    @classmethod
    def setUpClass(cls) -> None:
        cls.enterClassContext(contextlib.chdir(cls.enterClassContext(tempfile.TemporaryDirectory())))
        write_inputs()
        # The tests of markup, secrets and layout cover every run here.
        runs = {"trained": ["steps=4", "lr=3e-3", "beta=0.1", "--inspect=3"], "evaluated": ["--iterations=0"]}
        cls.runs = {name: train(name, "held=held.jsonl", *words) for name, words in runs.items()}
        cls.runs["sources"] = train("sources", "held=sources.jsonl", "steps=4", "lr=3e-3", "eval_samples=2")

        executable = next(filter(None, map(shutil.which, ["chromium", "google-chrome"])), None)
        cls.browser = cls.enterClassContext(sync_playwright()).chromium.launch(executable_path=executable)

    def open(self, run: str, width: int = 1280) -> Page:
        # The page's own policy would hide a failure to escape.
        page = self.browser.new_page(viewport={"width": width, "height": 800}, bypass_csp=True, offline=True)
        self.addCleanup(page.close)
        page.goto((self.runs[run].dir / "report.html").as_uri())
        return page

    def test_markup_is_escaped(self) -> None:
        for run in self.runs:
            page = self.open(run)
            self.assertEqual(page.locator("script, img, u").count(), 0, run)
            self.assertIsNone(page.evaluate("window.ran"), run)

            responses = "".join(page.locator(".held-out .response").all_text_contents())
            self.assertIn(MARKUP, responses)
            self.assertIn("what is <u>", page.locator(".held-out .prompt").first.inner_text())

    def test_secrets_stay_masked(self) -> None:
        for name, run in self.runs.items():
            page = self.open(name)
            self.assertNotIn(SECRET, page.content() + str(page.text_content("body")) + json.dumps(run.eval_rows))
            self.assertIn("use ***.", page.locator(".held-out .prompt").first.inner_text())
        self.assertIn("***", "".join(self.open("trained").locator(".held-out .response").all_text_contents()))

    def test_pages_fit_a_desktop_and_a_phone(self) -> None:
        for run in self.runs:
            for width in 1280, 390:
                page = self.open(run, width)
                page.emulate_media(color_scheme="light" if width == 1280 else "dark")
                page.screenshot(path=SCREENSHOTS / f"{run}-{width}.png", full_page=True)
                self.assertLessEqual(page.evaluate("document.documentElement.scrollWidth"), width, run)

    def test_tokens_are_coloured_by_the_chosen_value(self) -> None:
        page = self.open("trained")
        [batch] = self.runs["trained"].batches
        row = int(page.locator(".recorded summary").first.inner_text().split()[-1]) - 1
        recorded = [token for token in batch.tokens if token["row"] == row]
        tokens = page.locator(".recorded details[open] .token")
        self.assertEqual(tokens.all_text_contents(), [token["token"] for token in recorded])
        self.assertIn(MARKUP, page.locator(".token").all_text_contents())

        # Negative values are orange, with an opacity that is proportional to their size.
        for name in "roll.logp", "push":
            page.locator(".choices").get_by_text(name, exact=True).click()
            colours = tokens.evaluate_all("tokens => tokens.map(token => getComputedStyle(token).backgroundColor)")
            opacities = [float(colour.rstrip(")").split()[-1]) for colour in colours]
            self.assertGreater(statistics.correlation(opacities, [max(-token[name], 0) for token in recorded]), 0.99)
        page.locator("section:has(.recorded)").screenshot(path=SCREENSHOTS / "batch.png")

    def test_gain_is_shown_first(self) -> None:
        values = [row["held_reward"] for row in self.runs["trained"].eval_rows]
        changes = [after - before for before, after in zip(values[:40], values[-40:], strict=True)]
        gain = self.open("trained").locator(".gain b")

        change, error = map(float, gain.inner_text().split(" ± "))
        self.assertAlmostEqual(change, statistics.mean(changes), delta=1e-3)
        self.assertAlmostEqual(error, statistics.stdev(changes) / 40**0.5, delta=1e-3)
        self.assertLess(gain.evaluate("figure => figure.getBoundingClientRect().bottom"), 250)
        self.assertEqual(self.open("evaluated").locator(".gain").count(), 0)

    def test_sources_are_listed_with_the_worst_change_first(self) -> None:
        self.assertEqual(self.open("trained").locator("td.source").count(), 0)
        page = self.open("sources")
        self.assertEqual(page.locator("td.source:visible").count(), 12)
        page.get_by_text("188 more").click()
        self.assertEqual(
            set(page.locator("td.source:visible").all_inner_texts()), {f"{MARKUP} *** {n}" for n in range(200)}
        )

        changes = [float(text.split()[0]) for text in page.locator("td.source + td + td").all_inner_texts()]
        self.assertEqual(changes, sorted(changes))

    def test_standard_error_is_a_band_and_no_chart(self) -> None:
        page = self.open("trained")
        self.assertEqual(page.locator(".band.error").count(), 1)
        self.assertEqual(page.locator("figcaption", has_text="standard_error").count(), 0)

    def test_worse_prompts_show_both_responses(self) -> None:
        worse = self.open("trained").locator(".held-out > div:has(h3:text('Worse'))")
        self.assertEqual(worse.locator("article:visible").count(), 2)
        worse.locator(".more > summary").click()
        cards = worse.locator("article:visible").all()
        self.assertGreater(len(cards), 2)

        for card in cards:
            number = int(card.locator("footer").inner_text().split()[1]) - 1
            before, *_, after = (row for row in self.runs["trained"].eval_rows if row["row"] == number)
            self.assertLess(after["held_reward"], before["held_reward"])
            for row, shown in zip([before, after], card.locator(".response").all_text_contents(), strict=True):
                self.assertIn(row["response"].strip(), shown)


if __name__ == "__main__":
    unittest.main()
