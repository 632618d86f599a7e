"""transformers' greedy answers to the lines of standard input: chat.py MODEL SYSTEM MAX_TOKENS"""

import sys

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

folder, system, limit = sys.argv[1:]
tokenizer = AutoTokenizer.from_pretrained(folder)
model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
torch.set_num_threads(1)
messages = [{"role": "system", "content": system}]
for line in sys.stdin.read().splitlines():
    if line == "/clear":
        del messages[1:]
        continue
    messages.append({"role": "user", "content": line})
    prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_tensors="pt", return_dict=True)
    ids = model.generate(**prompt, do_sample=False, max_new_tokens=int(limit))[0, prompt["input_ids"].shape[1] :]
    messages.append({"role": "assistant", "content": tokenizer.decode(ids, skip_special_tokens=True)})
    print(messages[-1]["content"])
