"""Lays out the sources of the manual's site for mdBook, in the folder that the argument names.

Pages keep their paths in the repository, so their links stay as they are. The navigation follows docs/README.md.
"""

import os
import re
import shutil
import sys
from pathlib import Path
from textwrap import dedent

ROOT = Path(__file__).resolve().parent.parent
LINK = re.compile(r"\[([^\]]*)\]\(([^)#:\s]+)(?:#[^)]*)?\)")
GRAMMAR = ROOT / "editors/vscode/syntaxes/rlhf.tmLanguage.json"
# The pages of `rlhf doc` and `rlhf explain`, below the pages of the manual that introduce them.
SUBPAGES = {"docs/reference/library.md": "lang/src/reference", "docs/reference/diagnostics.md": "lang/src/lint"}


def main() -> None:
    book = Path(sys.argv[1])
    shutil.rmtree(book, ignore_errors=True)

    summary = navigation()
    listed = [link[2] for link in LINK.finditer(summary)]
    files = with_linked_files(listed)
    summary += "- [Notes in the repository]()\n"
    summary += "".join(f"  - [{title(path)}]({path})\n" for path in files[len(listed) :] if path.endswith(".md"))
    summary += "- [Program files]()\n"
    summary += "".join(f"  - [{path}]({path}.md)\n" for path in sorted(files) if path.endswith(".rlhf"))

    for path in files:
        copy_to_book(path, book / "src" / path)
    for page in (book / "src/lang/src/reference").iterdir():
        # A heading that is only a name would come before the guide on that subject in a search.
        text = re.sub(r"(?m)^## (.*)", r"## `\1` (built-in name)", page.read_text())
        # These pages indent their programs, and only a fenced block can name its language.
        page.write_text(re.sub(r"(?m)(^    .*\n)+", lambda block: f"```rlhf\n{dedent(block[0])}```\n", text))
    (book / "src/SUMMARY.md").write_text(summary)

    shutil.copy(ROOT / "docs/book.toml", book)
    shutil.copytree(ROOT / "setup/theme", book, dirs_exist_ok=True)
    (book / "grammar.js").write_text(f"const RLHF_GRAMMAR = {GRAMMAR.read_text()};")


def copy_to_book(path: str, target: Path) -> None:
    """Copies a file of the repository. A program becomes a page, because a browser would only download it."""
    source = ROOT / path
    target.parent.mkdir(parents=True, exist_ok=True)

    if source.suffix == ".rlhf":
        target.with_suffix(".rlhf.md").write_text(f"# {path}\n\n````rlhf\n{source.read_text()}````\n")
    elif source.suffix == ".md":
        target.write_text(re.sub(r"\]\(([^):\s]+\.rlhf)\)", r"](\1.md)", source.read_text()))
    else:
        shutil.copy(source, target)


def navigation() -> str:
    lines = ["[rlhf](README.md)", "[All pages](docs/README.md)"]
    for line in (ROOT / "docs/README.md").read_text().splitlines():
        if line.startswith("## "):
            lines.append(f"\n{line[1:]}\n")
        elif (link := LINK.match(line.removeprefix("* "))) and link[2].endswith(".md") and line.startswith("* "):
            path = os.path.normpath(f"docs/{link[2]}")
            lines.append(f"- [{link[1]}]({path})")
            subpages = sorted((ROOT / SUBPAGES[path]).glob("*.md")) if path in SUBPAGES else []
            lines += [f"  - [{title(str(page))}]({page.relative_to(ROOT)})" for page in subpages]
    return "\n".join(lines) + "\n"


def title(path: str) -> str:
    return (ROOT / path).read_text().partition("\n")[0].lstrip("# ")


def with_linked_files(pages: list[str]) -> list[str]:
    """The pages, then every file that can be reached from them."""
    files = list(pages)
    for path in files:
        for link in LINK.finditer((ROOT / path).read_text() if path.endswith(".md") else ""):
            target = os.path.normpath(Path(path).parent / link[2])
            if target not in files and (ROOT / target).is_file():
                files.append(target)
    return files


if __name__ == "__main__":
    main()
