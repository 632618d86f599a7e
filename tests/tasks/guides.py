"""Runs the complete examples of the manual as written, and compares the form of their output with the page.

`WRITING.md` has the convention. `tasks.rs` starts this script on `docs/`; it also takes single pages.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import numpy
from files import FIXTURES, write_checkpoint

EXAMPLE = re.compile(r"^<!-- example -->$(.*?)^<!-- end example -->$", re.DOTALL | re.MULTILINE)
BLOCK = re.compile(
    r"(?:`(?P<file>[\w/-]+\.\w+)`:\n\n)?^```(?P<language>\w+)[^\n]*\n(?P<text>.*?)^```$", re.DOTALL | re.MULTILINE
)
NUMBER = re.compile(r"[-+−]?\d+(?:[.,:]\d+)*(?:e[-+]?\d+)?(?: ?(?:[kMGT]?B|[kM]|m?s|min|h)\b)?")
ITERATION_LINE = re.compile(r" *\d+/\d+ ")
SERVICE_URL = "http://localhost:8000"


class Service(BaseHTTPRequestHandler):
    """An LLM judge under `/v1`, and a reward service elsewhere. A score is a checksum of the request."""

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path.startswith("/v1/"):
            message = {"role": "assistant", "content": f"Score: {checksum(request)}"}
            reply = {"choices": [{"message": message, "finish_reason": "stop"}]}
        else:
            reply = [checksum(response) for response in request]

        body = json.dumps(reply).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def checksum(value):
    return sum(json.dumps(value).encode()) % 11


def add_snapshot(cache, name):
    """Enters a model in a hub cache, and returns the path at which its folder belongs."""
    repository = cache / f"models--HuggingFaceTB--{name}"
    commit = "0" * 40
    (repository / "refs").mkdir(parents=True)
    (repository / "refs/main").write_text(commit)
    return repository / "snapshots" / commit


def write_tiny_smollm2(folder):
    """Writes a random Llama with SmolLM2's tokenizer and template, so that texts have their real lengths."""
    write_checkpoint(FIXTURES / "llama-tied-gqa", folder, {})
    source = Path(os.environ["RLHF_SMOLLM2"])
    for name in ["tokenizer.json", "tokenizer_config.json", "generation_config.json"]:
        shutil.copyfile(source / name, folder / name)

    config = json.loads((folder / "config.json").read_text())
    config["vocab_size"] = json.loads((source / "config.json").read_text())["vocab_size"]
    (folder / "config.json").write_text(json.dumps(config))

    embedding = numpy.random.default_rng(0).normal(0, 0.1, (config["vocab_size"], config["hidden_size"]))
    replace_tensor(folder / "model.safetensors", "model.embed_tokens.weight", embedding)


def replace_tensor(file, name, array):
    """Rewrites a safetensors file with `array` as the tensor `name`."""
    with file.open("rb") as source:
        header = json.loads(source.read(int.from_bytes(source.read(8), "little")))
        old_data = source.read()
    header.pop("__metadata__", None)
    header[name].update(dtype="F32", shape=array.shape)

    data = b""
    for key, entry in header.items():
        tensor = array.astype("<f4").tobytes() if key == name else old_data[slice(*entry["data_offsets"])]
        entry["data_offsets"] = [len(data), len(data) + len(tensor)]
        data += tensor

    header_bytes = json.dumps(header).encode()
    file.write_bytes(len(header_bytes).to_bytes(8, "little") + header_bytes + data)


def write_tiny_hub(cache):
    for name in ["SmolLM2-135M", "SmolLM2-135M-Instruct"]:
        write_tiny_smollm2(add_snapshot(cache, name))
    write_checkpoint(FIXTURES / "vision/idefics3", add_snapshot(cache, "SmolVLM-256M-Instruct"), {})


def form(line):
    """A line without its numbers, their units and its spacing."""
    if ITERATION_LINE.match(line):
        # Which calls are listed behind the total depends on how long they took.
        line = line.partition(" = ")[0]
    return "".join(NUMBER.sub("#", line).split())


def first_missing_line(shown, printed):
    """The first shown line whose form is not among the printed lines, in order. `…` matches any text."""
    remaining = map(form, printed.splitlines())
    for line in filter(str.strip, shown.splitlines()):
        pattern = ".*".join(map(re.escape, form(line).split("…")))
        if not any(re.fullmatch(pattern, candidate) for candidate in remaining):
            return line
    return None


def run_examples(page, folder, service_url):
    """Runs a page's examples in `folder`, prints their output, and yields each difference from the page."""
    examples = "".join(EXAMPLE.findall(page.read_text())).replace(SERVICE_URL, service_url)
    printed = None

    for block in BLOCK.finditer(examples):
        if block["file"]:
            file = folder / block["file"]
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(block["text"])
        elif block["language"] == "sh":
            shell = ["bash", "-e", "-o", "pipefail", "-c", "exec 2>&1\n" + block["text"]]
            result = subprocess.run(shell, cwd=folder, input="", capture_output=True, text=True, check=False)
            printed = result.stdout
            print(f"{page}$ {block['text']}{printed}", flush=True)
            if result.returncode != 0:
                yield f"exit status {result.returncode} from: {block['text']}"
                return
        elif block["language"] == "text" and (line := first_missing_line(block["text"], printed or "")):
            yield f"not printed: {line}"

    if printed is None:
        yield "no command between the marks of an example"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("paths", nargs="+", type=Path, help="pages, or folders of pages")
    parser.add_argument("--real", action="store_true", help="use the real models, to get the output for a page")
    arguments = parser.parse_args()

    pages = [page for path in arguments.paths for page in sorted(path.rglob("*.md")) or [path]]
    pages = [page for page in pages if "<!-- example -->" in page.read_text().splitlines()]
    assert pages, "no page has an example"

    executable = Path(os.environ["RLHF_EXECUTABLE"]).absolute()
    os.environ["PATH"] = os.pathsep.join([str(executable.parent), str(Path(sys.executable).parent), os.environ["PATH"]])
    os.environ["RLHF_DEVICE"] = "cpu"

    service = ThreadingHTTPServer(("127.0.0.1", 0), Service)
    threading.Thread(target=service.serve_forever, daemon=True).start()
    service_url = f"http://127.0.0.1:{service.server_port}"

    differences = []
    with tempfile.TemporaryDirectory() as cache:
        if not arguments.real:
            write_tiny_hub(Path(cache))
            os.environ.update(HF_HUB_CACHE=cache, HF_HUB_OFFLINE="1")
        for page in pages:
            with tempfile.TemporaryDirectory() as folder:
                differences += [f"{page}: {difference}" for difference in run_examples(page, Path(folder), service_url)]

    assert not differences, "\n".join(differences)


if __name__ == "__main__":
    main()
