"""Opens the manual's site, in the folder that the argument names, in Chromium: its links lead somewhere, and its search finds pages."""

import re
import shutil
import sys
from pathlib import Path

from playwright.sync_api import sync_playwright

FIRST_RESULTS = {
    "gradient clipping": "docs/guides/optimization",
    "out of memory": "docs/guides/troubleshooting",
    "resume": "docs/guides/runs",
    "LoRA": "docs/guides/lora",
    "vLLM": "docs/guides/engines",
    "KL": "docs/guides/recipes",
    "M103": "lang/src/lint/m103",
}
site = Path(sys.argv[1]).resolve()
wrong = []

for file in site.rglob("*.html"):
    for path, anchor in re.findall(r'<(?:a href|img src)="([^"#:]+)#?([^":]*)"', file.read_text()):
        target = file.parent / path
        if not target.is_file() or anchor and f'id="{anchor}"' not in target.read_text():
            wrong.append(f"{file.relative_to(site)} links to {path}#{anchor}")

with sync_playwright() as playwright:
    executable = next(filter(None, map(shutil.which, ["chromium", "google-chrome"])), None)
    page = playwright.chromium.launch(executable_path=executable).new_page()
    for query, expected in FIRST_RESULTS.items():
        page.goto((site / "index.html").as_uri())
        page.keyboard.press("s")
        page.wait_for_function("window.search.index !== undefined")
        page.get_by_role("searchbox").press_sequentially(query)
        page.get_by_text(f"for '{query}'").wait_for()
        found = [link.get_attribute("href") for link in page.locator("#mdbook-searchresults a").all()[:4]]
        if not found or not found[0].startswith(expected):
            wrong.append(f"{query!r} finds {found}, not {expected}")

assert not wrong, "\n".join(wrong)
