"""Prints the sum of the log-probabilities that transformers gives the model's turns in a run's first iteration.

    python tests/reference/episode_logp.py MODEL SAMPLES MAX-TOKENS [FILE.py FUNCTION]

Each turn is scored behind what transformers' own template and tool schema make of the messages before it.
"""

import json
import runpy
import sys
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

torch.set_num_threads(1)
folder, samples, limit, *tool = sys.argv[1:]
tokenizer, model = AutoTokenizer.from_pretrained(folder), AutoModelForCausalLM.from_pretrained(folder)
tools = [runpy.run_path(tool[0])[tool[1]]] if tool else None
total = 0.0
for sample in map(json.loads, Path(samples).read_text().splitlines()):
    messages, left = sample["prompt"], int(limit)
    for message in sample["messages"] if sample["iteration"] == 1 else []:
        if message["role"] == "assistant":
            before = tokenizer.apply_chat_template(messages, tools=tools, add_generation_prompt=True, return_dict=False)
            turn = tokenizer.encode(message["content"] + tokenizer.eos_token)[:left]
            logits = model(torch.tensor([before + turn])).logits[0, len(before) - 1 : -1]
            total += logits.log_softmax(-1)[range(len(turn)), turn].sum().item()
            left -= len(turn)
        messages.append(message)
print(total)
