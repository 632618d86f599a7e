"""Opens the manual's site, in the folder that the argument names: programs are highlighted, and no block hides its end."""

import html
import re
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

from playwright.sync_api import Page, sync_playwright

WINDOW_WIDTHS = [1280, 390]
# Tokens of the shipped `grpo`, by their CSS class.
TOKENS = {"keyword": "minimize", "title": "generate", "variable": "G", "number": "0.2", "type": "float"}
CLIPPED_BLOCKS = """blocks => blocks
    .filter(block => block.scrollWidth > block.clientWidth + 1 || block.scrollHeight > block.clientHeight + 1)
    .map(block => block.textContent.slice(0, 60))"""


def check_tokens(page: Page, file: Path) -> Iterator[str]:
    page.goto(file.as_uri())
    colour = "element => getComputedStyle(element).color"
    block = page.locator("code.language-rlhf").first

    for kind, token in TOKENS.items():
        spans = block.locator(f".hljs-{kind}")
        if token not in spans.all_text_contents() or spans.first.evaluate(colour) == block.evaluate(colour):
            yield f"{file}: `{token}` is not coloured as a {kind}"


def check_blocks(page: Page, file: Path) -> Iterator[str]:
    page.goto(file.as_uri())

    sources = re.findall(r'<code class="language-rlhf[^>]*>(.*?)</code>', file.read_text(), re.DOTALL)
    if page.locator("code.language-rlhf:has(span)").all_text_contents() != list(map(html.unescape, sources)):
        yield f"{file}: a program is not highlighted, or highlighting has changed its text"

    for width in WINDOW_WIDTHS:
        page.set_viewport_size({"width": width, "height": 800})
        for beginning in page.locator("pre, pre > code").evaluate_all(CLIPPED_BLOCKS):
            yield f"{file}: in a window of {width} pixels, the block {beginning!r} hides its end"


def main() -> None:
    site = Path(sys.argv[1]).resolve()
    patterns = ["index.html", "docs/**/*.html", "lists/*.html", "lang/src/lint/m103*.html"]
    files = [file for pattern in patterns for file in site.glob(pattern)]

    with sync_playwright() as playwright:
        executable = next(filter(None, map(shutil.which, ["chromium", "google-chrome"])), None)
        page = playwright.chromium.launch(executable_path=executable).new_page()
        problems = []
        for path in ["docs/start/first-program.html", "algorithms/grpo.rlhf.html"]:
            problems += check_tokens(page, site / path)
        for file in files:
            problems += check_blocks(page, file)

    assert not problems, "\n".join(problems)


if __name__ == "__main__":
    main()
