"""Imports exported models into the real Ollama. It must build the prompts of their runs, and give the same answers."""

import contextlib
import json
import os
import socket
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from manual_commands import ANSWER, QUESTION, shell
from transformers import AutoTokenizer

SYSTEM = 'You say """{{ .Prompt }}""" \\ never,\tnot even 🦉.'
TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m.role | upper }}: {{ m.content }}<|im_end|>\n\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>ASSISTANT:{% endif %}"
)


def request(route: str, **body: object) -> dict:
    url = f"http://{os.environ['OLLAMA_HOST']}/api/{route}"
    data = json.dumps(body | {"stream": False}).encode() if body else None
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, data, timeout=300) as reply:
        return json.load(reply)


@contextlib.contextmanager
def server(folder: Path) -> Iterator[None]:
    """A server on a free port of loopback, which keeps its files in the folder."""
    with socket.create_server(("127.0.0.1", 0)) as unused:
        address = f"127.0.0.1:{unused.getsockname()[1]}"
    os.environ.update(OLLAMA_HOST=address, OLLAMA_MODELS=str(folder / "models"), OLLAMA_NO_CLOUD="1")
    variables = os.environ | {"HOME": str(folder)}
    with subprocess.Popen(
        ["ollama", "serve"], env=variables, stderr=subprocess.DEVNULL, stdout=subprocess.DEVNULL
    ) as process:
        try:
            while subprocess.run(["ollama", "list"], capture_output=True, check=False).returncode:
                assert process.poll() is None, "the server has ended"
                time.sleep(0.2)
            yield
        finally:
            process.terminate()


def compare(folder: Path, name: str, settings: str, system: list[str]) -> None:
    shell(f"rlhf run sft demos=rows.jsonl batch=1 steps=8 lr=2e-4 --params {settings} --out {name}-run", folder)
    shell(f"rlhf export {name}-run {name}", folder)
    shell(f"ollama create {name}", folder / name)

    question = {"role": "user", "content": QUESTION}
    reply = request("chat", model=name, messages=[question])
    assert reply["done_reason"] == "stop", reply
    assert reply["message"]["content"].strip() == ANSWER, reply
    assert shell(f"rlhf chat {name} --temperature 0", folder, QUESTION).stdout.strip() == ANSWER

    tokenizer = AutoTokenizer.from_pretrained(folder / name)
    own = [{"role": "system", "content": "Be brief."}]
    earlier = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}] * 2
    for given in [[question]] if name == "plain" else [[question], [*earlier, question], [*own, *earlier, question]]:
        of_run = [] if given[0] in own else [{"role": "system", "content": text} for text in system]
        expected = (
            QUESTION
            if name == "plain"
            else tokenizer.apply_chat_template(of_run + given, tokenize=False, add_generation_prompt=True)
        )
        rendered = request("chat", model=name, messages=given, _debug_render_only=True)["_debug_info"][
            "rendered_template"
        ]
        assert rendered == expected, (rendered, expected)
    print(f"{name}: {reply['message']['content']!r} after {reply['prompt_eval_count']} tokens")


def main() -> None:
    with tempfile.TemporaryDirectory() as path, server(Path(path)):
        folder = Path(path)
        (folder / "rows.jsonl").write_text(json.dumps({"prompt": QUESTION, "completion": " " + ANSWER}))
        (folder / "own.jinja").write_text(TEMPLATE)
        for name, settings in {
            "system": {"system": SYSTEM},
            "template": {"template": "own.jinja"},
            "plain": {"form": "plain"},
        }.items():
            (folder / f"{name}.toml").write_text(
                "".join(f"{key} = {json.dumps(value, ensure_ascii=False)}\n" for key, value in settings.items())
            )
            compare(folder, name, f"{name}.toml", [SYSTEM] if name == "system" else [])


if __name__ == "__main__":
    main()
