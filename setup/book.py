"""Lays out the sources of the manual's site for mdBook, in the folder that the first argument names.

Pages keep their paths in the repository, so their links stay as they are. The navigation follows docs/README.md.
The lists of commands, library functions and diagnostics exist only on the site, and are generated here. The second
argument is the `rlhf` command whose help is listed.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from textwrap import dedent

ROOT = Path(__file__).resolve().parent.parent
LINK = re.compile(r"\[([^\]]*)\]\(([^)#:\s]+)(?:#[^)]*)?\)")
GRAMMAR = ROOT / "editors/vscode/syntaxes/rlhf.tmLanguage.json"
# A documented function of the standard library: its comment, its name, and its signature up to the body.
FUNCTION = re.compile(r"((?:^///[^\n]*\n)+)fn (\w+)(\(.*?\) -> .+?) [={]", re.MULTILINE | re.DOTALL)
# The pages of `rlhf doc` and `rlhf explain`, below the generated lists that introduce them.
SUBPAGES = {"lists/library.md": "lang/src/reference", "lists/diagnostics.md": "lang/src/lint"}


def main() -> None:
    book = Path(sys.argv[1])
    shutil.rmtree(book, ignore_errors=True)

    lists = {
        "lists/commands.md": "# All commands\n" + command_list(sys.argv[2], []),
        "lists/library.md": library_list(),
        "lists/diagnostics.md": diagnostic_list(),
    }
    summary = navigation(lists)
    listed = [link[2] for link in LINK.finditer(summary) if link[2] not in lists]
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
    (book / "src/lists").mkdir()
    for path, text in lists.items():
        (book / "src" / path).write_text(text)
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


def navigation(lists: dict[str, str]) -> str:
    """The pages of the index, with the generated lists before the section for contributors."""
    lines = ["[rlhf](README.md)", "[All pages](docs/README.md)"]
    for line in (ROOT / "docs/README.md").read_text().splitlines():
        if line == "## For contributors":
            lines += list_navigation(lists)
        if line.startswith("## "):
            lines.append(f"\n{line[1:]}\n")
        elif (link := LINK.match(line.removeprefix("* "))) and link[2].endswith(".md") and line.startswith("* "):
            path = os.path.normpath(f"docs/{link[2]}")
            lines.append(f"- [{link[1]}]({path})")
    return "\n".join(lines) + "\n"


def list_navigation(lists: dict[str, str]) -> list[str]:
    lines = ["\n# Lists\n"]
    for path, text in lists.items():
        lines.append(f"- [{text.splitlines()[0].removeprefix('# ')}]({path})")
        subpages = sorted((ROOT / SUBPAGES[path]).glob("*.md")) if path in SUBPAGES else []
        lines += [f"  - [{title(str(page))}]({page.relative_to(ROOT)})" for page in subpages]
    return lines


def command_list(executable: str, command: list[str]) -> str:
    """The help of a command, or that of each of its subcommands."""
    usage = subprocess.run([executable, *command, "--help"], check=True, stdout=subprocess.PIPE, text=True).stdout
    if subcommands := re.search(r"(?m)^Commands:\n((?:  .*\n)+)", usage):
        names = re.findall(r"(?m)^  (\S+)", subcommands[1])
        return "".join(command_list(executable, [*command, name]) for name in names if name != "help")
    return f"\n## rlhf {' '.join(command)}\n\n```text\n{usage}```\n"


def library_list() -> str:
    """The signature and the comment of each function of the standard library."""
    text = "# The standard library\n\nImport a function as in `use std.kl { k3 }`. `std.prelude` needs no import.\n"
    text += "\nIn formulas, σ is the sigmoid and β is `beta`. No gradient flows through a detached value.\n"
    for file in sorted((ROOT / "stdlib/std").glob("*.rlhf")):
        # These two declare the shared settings and the defaults of tasks.
        if file.stem in ("settings", "task"):
            continue

        source = file.read_text()
        text += f"\n## std.{file.stem}\n\n" + "".join(re.findall(r"(?m)^//! ?(.*\n)", source))
        for comment, name, signature in FUNCTION.findall(source):
            signature = " ".join(signature.split()).replace("( ", "(").replace(", )", ")")
            comment = re.sub(r"(?m)^/// ?", "", comment).replace("\nExample: ", "\n\nExample: ", 1)
            text += f"\n### {name}\n\n`fn {name}{signature}`\n\n{comment}"
    return text


def diagnostic_list() -> str:
    """A table of all codes, with the first sentence of each code's page."""
    text = "# All diagnostics\n\n| code | name | meaning |\n|---|---|---|\n"
    for page in sorted((ROOT / "lang/src/lint").glob("*.md")):
        heading, paragraph, *_ = page.read_text().split("\n\n")
        code, name = heading.removeprefix("# ").split(": ")
        meaning = re.split(r"(?<=\.) ", " ".join(paragraph.split()))[0].replace("|", "\\|")
        # A link in the sentence is relative to the code's own page.
        meaning = LINK.sub(r"\1", meaning)
        text += f"| [{code}](../{page.relative_to(ROOT)}) | {name} | {meaning} |\n"
    return text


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
