"""Times decoding in `rlhf run` and in llama.cpp, on the same checkpoint in the same type, and prints tokens per second.

Every sequence has a prompt of its own. Prefill is left out: llama-batched-bench times it apart, and for rlhf the time of a call
that ends after its prefill is subtracted. rlhf samples every token and returns its log-probability, while llama-batched-bench
only computes logits. llama.cpp runs with the fastest of its attention kernels and KV types in a short trial.
"""

import argparse
import hashlib
import json
import os
import random
import shutil
import subprocess
import sys
from contextlib import closing
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path

from bench.common.measuring import (
    CACHE,
    RESULTS_HELP,
    THREADS,
    Json,
    Results,
    Spread,
    expect,
    print_table,
    rlhf_run,
    say,
    scratch,
    write_rows,
)
from bench.common.prompts import one_token_words

HERE = Path(__file__).parent
GETTING_LLAMA = """llama-batched-bench is a program of llama.cpp. For its full speed, build it on this machine:
  git clone https://github.com/ggml-org/llama.cpp && cd llama.cpp
  cmake -B build && cmake --build build -j --target llama-batched-bench
conda-forge has a portable build, which on x86-64 has no AVX kernels:
  micromamba create -n llama -c conda-forge 'llama.cpp=*=cpu*'"""
LLAMA_OPTIONS = [f"-fa {flash} -ctk {kv} -ctv {kv}" for flash in ("on", "off") for kv in ("f16", "bf16", "f32")]
TRIAL_STEPS = 8


@dataclass(frozen=True)
class Decoding:
    model: str
    dtype: str
    sequences: int
    threads: int
    repeats: int
    prompt_tokens: int = 16
    steps: int = 64


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="bench/run --decode",
        description=__doc__,
        epilog=GETTING_LLAMA,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--dtype", nargs="+", choices=["f32", "bf16"], default=["bf16", "f32"], help="types of weights")
    parser.add_argument("--sequences", nargs="+", type=int, default=[1, 32], metavar="N", help="batch sizes")
    parser.add_argument(
        "--context", type=int, default=Decoding.prompt_tokens, metavar="N", help="tokens of each prompt"
    )
    parser.add_argument("--repeats", type=int, default=3, help="measurements of each figure")
    parser.add_argument("--threads", type=int, default=THREADS, help="threads of each side")
    parser.add_argument(
        "--llama",
        nargs="+",
        default=["llama-batched-bench"],
        metavar="PROGRAM",
        help="llama-batched-bench of one or more builds; by default the one on PATH",
    )
    parser.add_argument(
        "--llama-options",
        action="append",
        metavar="OPTIONS",
        help="options to try instead of the usual six, as in --llama-options='-fa on'; may be repeated",
    )
    parser.add_argument("--only", choices=["llama.cpp", "rlhf"], help="time only one side")
    parser.add_argument("--results", type=Path, metavar="DIR", help=RESULTS_HELP)

    options = parser.parse_args()
    if min(options.context, options.repeats, options.threads, *options.sequences) < 1:
        parser.error("--sequences, --context, --repeats and --threads must be at least 1")
    programs = [] if options.only == "rlhf" else options.llama
    for program in programs:
        if not shutil.which(program):
            sys.exit(f"{program} was not found; put it on PATH, or name it with --llama.\n{GETTING_LLAMA}")

    results, candidates = Results(options.results), options.llama_options or LLAMA_OPTIONS
    table = [["type", "sequences", "decoder", "tokens per second", "rlhf ÷ it"]]
    for dtype in options.dtype:
        for sequences in options.sequences:
            job = Decoding(
                os.environ["RLHF_SMOLLM2"], dtype, sequences, options.threads, options.repeats, options.context
            )
            name, ours = f"decode {dtype} {sequences}", None
            if options.context != Decoding.prompt_tokens:
                # The difference of two long prefills is noisy, so decoding has to take longer too.
                job = replace(job, steps=max(job.steps, options.context // 4))
                name += f" after {options.context}"
            if options.only != "llama.cpp":
                ours = Spread.of(results.get(f"{name} rlhf", asdict(job), partial(rlhf, job))["speeds"])
                table.append([dtype, sequences, "rlhf", f"{ours:.1f}", ""])
            for program in programs:
                settings = asdict(job) | {"program": program, "candidates": candidates}
                measure = partial(llama_at_its_best, program, job, candidates)
                run = results.get(f"{name} llama.cpp {digest(program)}", settings, measure)
                theirs, decoder = Spread.of(run["speeds"]), f"{program} {run['options']}"
                table.append([dtype, sequences, decoder, f"{theirs:.1f}", f"{ours / theirs:.2f}" if ours else ""])

    print(f"{job.steps} decode steps after {job.prompt_tokens} tokens of prompt; threads: {job.threads}")
    print(f"medians of {job.repeats}, with their ranges")
    print_table(table)


def rlhf(job: Decoding) -> Json:
    # The first iteration warms up.
    count = (1 + job.repeats) * job.sequences
    prompts = distinct_prompts(job, 2 * count)
    rows = [{"one": one, "other": other} for one, other in zip(prompts[:count], prompts[count:], strict=True)]
    with scratch() as folder:
        file = write_rows(folder / "rows.jsonl", rows)
        params = {"base": job.model, "file": file, "sequences": job.sequences, "steps": job.steps}
        flags = {"dtype": job.dtype, "threads": job.threads, "out": folder / "run"}
        with closing(rlhf_run(HERE / "speed.rlhf", params, flags)) as child:
            events = list(child.events())[1:]
        for rollout in json.loads((folder / "run" / "lengths.json").read_text())["rollouts"]:
            expect("rlhf's prompt lengths", rollout["prompts"], [job.prompt_tokens] * job.sequences)
    expect("rlhf's decode steps", [event["metrics"]["steps"] for event in events], [job.steps] * job.repeats)
    seconds = [event["seconds"] for event in events]
    return {"speeds": [job.sequences * job.steps / (s["long"] - s["short"]) for s in seconds], "seconds": seconds}


def distinct_prompts(job: Decoding, count: int) -> list[str]:
    """Random words. No two prompts begin alike, so prefix caching saves nothing."""
    words, draw = one_token_words(Path(job.model)), random.Random(0)
    firsts = draw.sample(words, count)
    return [" " + " ".join([first, *draw.choices(words, k=job.prompt_tokens - 1)]) for first in firsts]


def llama_at_its_best(program: str, job: Decoding, candidates: list[str]) -> Json:
    if len(candidates) == 1:
        return llama(program, job, candidates[0])
    # A step of few sequences is short, so their trial needs more steps to be reliable.
    trial = replace(job, repeats=1, steps=max(TRIAL_STEPS, job.steps // 2 // job.sequences))
    trials = {options: llama(program, trial, options)["speeds"][0] for options in candidates}
    return llama(program, job, max(trials, key=trials.__getitem__)) | {"trials": trials}


def llama(program: str, job: Decoding, options: str) -> Json:
    """One run of llama-batched-bench, which warms up by itself."""
    flags = {
        "-m": gguf_file(job),
        "-t": job.threads,
        "-c": job.sequences * (job.prompt_tokens + job.steps),
        "-npp": job.prompt_tokens,
        "-ntg": job.steps,
        "-npl": ",".join([str(job.sequences)] * job.repeats),
        "--device": "none",
        "--output-format": "jsonl",
    }

    command = [program, *(str(word) for flag in flags.items() for word in flag), *options.split()]
    # A BLAS library has threads of its own.
    limits = dict.fromkeys(["OMP_NUM_THREADS", "MKL_NUM_THREADS"], str(job.threads))
    done = subprocess.run(
        command, capture_output=True, text=True, errors="replace", env=os.environ | limits, check=False
    )
    if done.returncode != 0:
        sys.exit(f"{done.stderr[-2000:]}\n{' '.join(command)} ended with status {done.returncode}")

    lines = [json.loads(line) for line in done.stdout.splitlines() if line.startswith("{")]
    expect(
        "llama.cpp's prompt tokens, steps, sequences and threads",
        [(line["pp"], line["tg"], line["pl"], line["n_threads"]) for line in lines],
        [(job.prompt_tokens, job.steps, job.sequences, job.threads)] * job.repeats,
    )
    return {"speeds": [line["speed_tg"] for line in lines], "options": options, "command": command}


def gguf_file(job: Decoding) -> Path:
    weights = Path(job.model, "model.safetensors").resolve()
    key = digest(f"{weights} {weights.stat().st_mtime}")
    file = CACHE / f"{key}-{job.dtype}.gguf"
    if not file.exists():
        say(f"writing {file}")
        CACHE.mkdir(parents=True, exist_ok=True)
        subprocess.run([sys.executable, HERE / "to_gguf.py", job.model, job.dtype, file], check=True)
    return file


def digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:12]


if __name__ == "__main__":
    main()
