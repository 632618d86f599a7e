"""Compares the peak memory of distillation from a served teacher on long prompts with the forecast.

The student is a tiny random model, so that the teacher's replies would dominate if the run held them all. The server is a
stand-in that answers as vLLM does, with the likeliest tokens of every position of the prompt.
"""

import json
import math
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from tokenizers import Tokenizer

from bench.common.measuring import ROOT, THREADS, Child, Json, RunFailed, print_table, rlhf_command, write_rows
from bench.common.tiny_model import Shape, write_tiny_model

PROGRAM = ROOT / "algorithms/distill.rlhf"
TEACHER = "large/teacher"
STUDENT = Shape(hidden=16, inner=32, heads=2, kv_heads=2)
RESPONSE_TOKENS = 8


def compare_served_teacher(tokenizer_from: Path, folder: Path, prompts: int, prompt_tokens: int) -> None:
    student = folder / "student"
    write_tiny_model(student, tokenizer_from, STUDENT)
    # Each word is one token, and the prompts share no prefix but the template's.
    rows = ({"prompt": f"{row}" + " word" * prompt_tokens} for row in range(prompts))
    params: Json = {"base": student, "prompts": write_rows(folder / "long.jsonl", rows), "held": "none", "steps": 1}
    params |= {"batch": prompts, "group": 1, "limit": RESPONSE_TOKENS, "teacher_at": TEACHER}
    flags = {"dtype": "f32", "device": "cpu", "threads": THREADS}

    with teacher_server(Tokenizer.from_file(str(student / "tokenizer.json"))) as url:
        params["teacher_url"] = url
        # Only the messages for people have the forecast.
        command = rlhf_command(PROGRAM, params, flags | {"out": folder / "served"})
        run = Child([word for word in command if word not in ("--json", "--quiet")])
        output = "".join(run.process.stdout or [])
        # This waits for the process, and reads its peak.
        list(run.events())

    forecast = re.search(r"needs about ([\d.]+) ([MG])B", output)
    if not forecast:
        raise RunFailed("the run has printed no forecast of its memory")
    forecast_gb = float(forecast[1]) / (1000 if forecast[2] == "M" else 1)
    figures = [prompts, prompt_tokens, f"{forecast_gb:.3f}", f"{run.peak_gb:.3f}", f"{run.peak_gb / forecast_gb:.2f}"]
    print_table([["prompts", "tokens of a prompt", "forecast in GB", "peak in GB", "ratio"], figures])


@contextmanager
def teacher_server(tokenizer: Tokenizer) -> Iterator[str]:
    """Serves a teacher with this vocabulary on loopback, and yields its URL."""

    @cache
    def position(token: int, top_k: int) -> str:
        """The token itself and the next ids, each half as likely as the one before."""
        entries = {
            token + rank: {"logprob": -math.log(2) * (rank + 1), "rank": rank + 1, "decoded_token": "word"}
            for rank in range(max(top_k, 1))
        }
        return json.dumps({at % tokenizer.get_vocab_size(): entry for at, entry in entries.items()})

    class Teacher(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.reply(json.dumps({"version": "0.35.0", "data": [{"id": TEACHER, "max_model_len": 8192}]}))

        def do_POST(self) -> None:
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            if self.path == "/detokenize":
                self.reply(json.dumps({"prompt": tokenizer.decode(request["tokens"], skip_special_tokens=False)}))
            elif self.path == "/v1/completions":
                positions = ",".join(position(token, request["prompt_logprobs"]) for token in request["prompt"][1:])
                self.reply(f'{{"choices": [{{"prompt_logprobs": [null, {positions}]}}]}}')
            else:
                self.send_error(404)

        def reply(self, text: str) -> None:
            body = text.encode()
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Teacher) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
