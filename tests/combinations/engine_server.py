"""A server with SGLang's routes that samples with transformers and PEFT, so that it takes every family. It prints its URL.

If its argument names a checkpoint, it also scores prompts with that, as the server of a teacher does. If the installed
packages cannot serve a fixture after `--fixtures`, it prints the reason in place of a URL, and ends.
"""

import argparse
import json
import random
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.util import find_spec
from pathlib import Path

import torch
import transformers
from transformers import AutoModelForCausalLM, AutoTokenizer, logging

# The largest error of a logit. The stored ones have four decimals.
TOLERANCE = 1e-3

state, lock = {"version": "default"}, threading.Lock()


def load(folder):
    return AutoModelForCausalLM.from_pretrained(folder, attn_implementation="eager", dtype=torch.float32)


@torch.no_grad()
def obstacle(fixture):
    """Why this transformers cannot serve the fixture's family; None if it gives the logits that the fixture has stored."""
    release = f"transformers {transformers.__version__}"
    if json.loads((fixture / "config.json").read_text())["model_type"] not in transformers.CONFIG_MAPPING:
        return f"{release} does not know {fixture.name}"

    stored = json.loads(Path(__file__).with_name("family_logits.json").read_text())[fixture.name]
    logits = load(fixture)(torch.tensor([stored["sequence"]]), use_cache=False).logits[0]
    error = (logits.amax(1) - torch.tensor(stored["largest"])).abs().max().item()
    return None if error < TOLERANCE else f"the logits of {fixture.name} in {release} are off by {error:.2g}"


def likeliest(logp, k):
    return list(zip(*(part.tolist() for part in logp.topk(k)), strict=True))


@torch.no_grad()
def score(model, ids, k):
    logp = model(torch.tensor([ids]), use_cache=False).logits[0, :-1].double().log_softmax(1)
    own = [[position[token].item(), token] for position, token in zip(logp, ids[1:], strict=True)]
    return {"input_token_logprobs": own, "input_top_logprobs": [likeliest(position, k) for position in logp]}


@torch.no_grad()
def sample(model, ids, settings, k):
    """Ignores the filters and stop strings: a run compares its responses only with those of another run."""
    drawn, top, dice = [], [], random.Random(settings["sampling_seed"])
    for position in range(settings["max_new_tokens"]):
        logits = model(torch.tensor([ids]), use_cache=False).logits[0, -1].double() / settings["temperature"]
        if position < settings["min_new_tokens"]:
            logits[settings["stop_token_ids"]] = -torch.inf
        ids += dice.choices(range(len(logits)), logits.softmax(0).tolist())
        drawn.append([logits.log_softmax(0)[ids[-1]].item(), ids[-1]])
        top.append(likeliest(logits.log_softmax(0), k))
        if ids[-1] in settings["stop_token_ids"]:
            break
    return {"output_token_logprobs": drawn, "output_top_logprobs": top}


def answer(route, body):
    if route == "/update_weights_from_disk":
        state.update(folder=body["model_path"], model=load(body["model_path"]), version=body["weight_version"])
    # A run tries its adapter before it has loaded the base. Both names begin with the run's id.
    elif route == "/load_lora_adapter" and body["lora_name"].startswith(state["version"].removesuffix("base")):
        from peft import PeftModel

        state["model"] = PeftModel.from_pretrained(load(state["folder"]), body["lora_path"])
    elif route == "/detokenize":
        return {
            "text": state["tokenizer"].decode(body["tokens"], skip_special_tokens=body.get("skip_special_tokens", True))
        }
    elif route == "/generate" and body["sampling_params"]["max_new_tokens"] == 0:
        return {"meta_info": score(state["teacher"], body["input_ids"], body["top_logprobs_num"])}
    elif route == "/generate":
        drawn = sample(state["model"], body["input_ids"], body["sampling_params"], body.get("top_logprobs_num", 0))
        return {"meta_info": drawn | {"weight_version": state["version"]}}
    return {"weight_version": state["version"]}


class Routes(BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        with lock:
            reply = json.dumps(answer(self.path, body)).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(reply)))
        self.end_headers()
        self.wfile.write(reply)

    do_GET = do_POST

    def log_request(self, *_):
        """Leaves the log to errors."""


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("teacher", nargs="?")
    parser.add_argument("--fixtures", nargs="*", type=Path, default=[])
    parser.add_argument("--adapters", action="store_true", help="it will be sent LoRA adapters")
    options = parser.parse_args()
    torch.set_num_threads(1)
    logging.disable_progress_bar()

    obstacles = ["PEFT is not installed"] if options.adapters and not find_spec("peft") else []
    if obstacles := obstacles + list(filter(None, map(obstacle, options.fixtures))):
        print("; ".join(obstacles), flush=True)
        sys.exit(1)

    if teacher := options.teacher:
        state.update(teacher=load(teacher), tokenizer=AutoTokenizer.from_pretrained(teacher))
    ThreadingHTTPServer.request_queue_size = 256
    server = ThreadingHTTPServer(("127.0.0.1", 0), Routes)
    print(f"http://127.0.0.1:{server.server_port}", flush=True)
    server.serve_forever()
