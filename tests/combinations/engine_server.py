"""A server with SGLang's routes that samples with transformers and PEFT, so that it takes every family. It prints its URL."""

import json
import random
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM, logging

state, lock = {"version": "default"}, threading.Lock()


def load(folder):
    return AutoModelForCausalLM.from_pretrained(folder, attn_implementation="eager", dtype=torch.float32)


@torch.no_grad()
def sample(model, ids, settings):
    """Ignores the filters and stop strings: a run compares its responses only with those of another run."""
    drawn, dice = [], random.Random(settings["sampling_seed"])
    for position in range(settings["max_new_tokens"]):
        logits = model(torch.tensor([ids]), use_cache=False).logits[0, -1].double() / settings["temperature"]
        if position < settings["min_new_tokens"]:
            logits[settings["stop_token_ids"]] = -torch.inf
        ids += dice.choices(range(len(logits)), logits.softmax(0).tolist())
        drawn.append([logits.log_softmax(0)[ids[-1]].item(), ids[-1]])
        if ids[-1] in settings["stop_token_ids"]:
            break
    return drawn


def answer(route, body):
    if route == "/update_weights_from_disk":
        state.update(folder=body["model_path"], model=load(body["model_path"]), version=body["weight_version"])
    # A run tries its adapter before it has loaded the base. Both names begin with the run's id.
    elif route == "/load_lora_adapter" and body["lora_name"].startswith(state["version"].removesuffix("base")):
        state["model"] = PeftModel.from_pretrained(load(state["folder"]), body["lora_path"])
    elif route == "/generate":
        drawn = sample(state["model"], body["input_ids"], body["sampling_params"])
        return {"meta_info": {"output_token_logprobs": drawn, "weight_version": state["version"]}}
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


if __name__ == "__main__":
    torch.set_num_threads(1)
    logging.disable_progress_bar()
    ThreadingHTTPServer.request_queue_size = 256
    server = ThreadingHTTPServer(("127.0.0.1", 0), Routes)
    print(f"http://127.0.0.1:{server.server_port}", flush=True)
    server.serve_forever()
