"""A tiny model with random weights behind a mock of vLLM, which returns prepared turns with their true log-probabilities."""

import itertools
import json
import os
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import torch
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM


def call(name, **arguments):
    return f"<tool_call>{json.dumps({'name': name, 'arguments': arguments})}</tool_call>"


class ScriptedServer(ThreadingHTTPServer):
    """Writes its model, with SmolLM2's tokenizer and a chat template, into `folder`."""

    def __init__(self, folder, template):
        super().__init__(("127.0.0.1", 0), Requests)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.tokenizer = AutoTokenizer.from_pretrained(os.environ["RLHF_SMOLLM2"])
        self.tokenizer.chat_template = template
        torch.manual_seed(0)
        sizes = {
            "hidden_size": 16,
            "intermediate_size": 32,
            "num_hidden_layers": 2,
            "num_attention_heads": 2,
            "max_position_embeddings": 16384,
        }
        self.model = LlamaForCausalLM(LlamaConfig(vocab_size=len(self.tokenizer), initializer_range=0.3, **sizes))
        self.model.save_pretrained(folder)
        self.tokenizer.save_pretrained(folder)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def prepare(self, turns):
        """Sets the turns of the next run's episodes. Each gets an end token."""
        self.turns = [self.tokenizer.encode(turn + self.tokenizer.eos_token) for turn in turns]
        self.upcoming = itertools.cycle(self.turns)
        self.prompts = []
        self.version = "default"

    @torch.no_grad()
    def log_probabilities(self, prompt, turn, temperature=1):
        logits = self.model(torch.tensor([prompt + turn]), logits_to_keep=len(turn) + 1).logits[0] / temperature
        return logits.log_softmax(-1)[range(len(turn)), turn].tolist()

    def answer(self, body):
        self.version = body.get("new_version", self.version)
        if "max_tokens" not in body:
            return {"version": "0.35.0", "weight_version": self.version}
        # The probe of the weights ignores EOS.
        turn = [65] * body["max_tokens"]
        if not body.get("ignore_eos"):
            self.prompts.append(body["prompt"])
            turn = next(self.upcoming)
        logprobs = {"token_logprobs": self.log_probabilities(body["prompt"], turn, body["temperature"])}
        return {"choices": [{"token_ids": turn, "logprobs": logprobs, "weight_versions": [{"version": self.version}]}]}


class Requests(BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(self.server.answer(body or {})).encode())

    do_GET = do_POST

    def log_message(self, *_):
        pass
