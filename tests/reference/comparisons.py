"""Holds keyed reductions, joins, turns, pools and drawn rows against NumPy, on one rank and on two.

python tests/reference/comparisons.py RLHF interpreter/runtime/tests/fixtures
"""

import json
import sys
import tempfile
from pathlib import Path

import numpy as np
from executable import read_metrics, read_samples, succeed
from family_training import prepare

HEAD = 'data d = jsonl("rows.jsonl") { question: text, id: int, level: int }\nmodel policy = causal("./model")\n'
KEYED = {"sum": np.sum, "mean": np.mean, "min": np.min, "max": np.max, "count": len, "var": np.var}
COMPARED = """
env walk() = python("walk.py:Walk", turns: 3, timeout: 60, workers: 2)
data kept = pool(size: 5) { said: rollout, x: float }
state q: float[level] = 0
step over d[B: 3] by -abs(id - 2 * iteration - 0.1), kept[R: 3] by kept.x, iterations: 4 {
  roll = generate(policy, question, stop: ["w1"], min_tokens: 1)[G: 6, T: ..5]
  x    = number(extract(roll.text, "[0-9]+"))
  key  = extract(roll.text, "^w[0-3]")
  t    = x + index(T)
  cuts = split(roll, at: t % 3 == 0)[C: ..2]
  play = generate(policy, chat(question), with: walk(), stop: ["w"], min_tokens: 3)[K: 4, U: ..8]
  turn = split(play)[S: ..3]
  next kept = append([B, G], said: roll, x: x, where: x > 20)
  next q = q + id
  log rows: sum(id), q: sum(q), joined: sum(last_number(join(text(index(G)) + roll.text, G, ""))), sizes: sum(len(roll, T) ^ 2)
  log upto: sum(t * mean(t, [B, G, T], upto: t % 7)), cuts: sum(len(cuts, T) ^ 2), pooled: sum(kept.x * number(extract(kept.said.text, "[0-9]+")))
  log rivals: sum(index(G) * x * last_number(pick(roll.text, G, (index(G) + 1) % 6)))
  log turns: sum((1 + index(S)) * mean(turn.reward, [K, S], by: turn.observation))
"""
WALK = "class Walk:\n def reset(self): pass\n def step(self, text): return f'w3{int(text[-1:] or 0) % 2}', int(text[-1:] or 0), False\n"
DRAWN = """
step over d[B: 1] weight level, iterations: 600 {
  log level: mean(level), u: uniform(), v: mean(uniform(B))
}
"""
# Each of these reads all twelve rows once: in four iterations, and in the four rounds of one.
READ_AHEAD = """
state seen: int[d] = 0
step over d[B: 3] by id - 100 * seen, iterations: 4 {
  roll = generate(policy, question, stale: 0..3)[T: ..4]
  train policy { minimize mean(exp(logp(policy, roll) - roll.logp)) }
  next seen = seen + 1
  log ids: sum(id)
}
"""
ROUNDS = """
step over d[B: 3] by id, iterations: 1 {
  roll = generate(policy, question)[T: ..1]
  rows D = B where len(roll, T) > 0, limit: 12, rounds: 4
  train policy over D { minimize mean(logp(policy, roll)) }
  log ids: sum(id)
}
"""


def run(rlhf, folder, program, name, *flags):
    (folder / "p.rlhf").write_text(
        (HEAD.replace('model")', 'model", optim: adamw(1e-4))') if "train" in program else HEAD) + program
    )
    succeed(rlhf, "run", "p.rlhf", "--out", name, "--threads", "1", *flags, cwd=folder)
    return read_metrics(folder / name)


def by_key(f, x, key):
    return np.array([0 if k is None else f(x[key == k]) for k in key])


def expected(iteration, samples, pool, q):
    """The metrics of an iteration. It updates the pool and the states."""
    rolls, plays = (
        [s for s in samples if (s["iteration"], s["call"]) == (iteration, call)] for call in ("roll", "play")
    )
    words = [[int(word[1:]) for word in s["response"].split()] for s in rolls]
    x, ids = np.array([own[0] for own in words]), np.argsort(abs(np.arange(12) - 2 * iteration - 0.1))[:3]
    key = np.array([first // 10 if first < 40 else None for first in x])
    # A response that ended without its stop string has an EOS token.
    lengths = [len(own) + (s["finished"] and own[-1] // 10 != 1) for own, s in zip(words, rolls)]
    t = np.concatenate([first + np.arange(n) for first, n in zip(x, lengths)])
    found = {
        name: sum(own @ by_key(f, own, k) for own, k in zip(x.reshape(3, 6), key.reshape(3, 6)))
        for name, f in KEYED.items()
    }
    found |= {
        "rows": ids.sum(),
        "q": q[ids % 3].sum(),
        "joined": sum(own[-1] for own in words[5::6]),
        "sizes": np.square(lengths).sum(),
    }
    found |= {
        "upto": sum(own * t[t % 7 <= own % 7].mean() for own in t),
        "pooled": np.square(sorted(pool[-5:])[-3:]).sum(),
        "turns": 0,
    }
    found["rivals"] = (
        np.arange(6) * x.reshape(3, 6) * np.roll(np.reshape([own[-1] for own in words], (3, 6)), -1, 1)
    ).sum()
    found["cuts"] = sum(min(n, 3 - first % 3) ** 2 + max(0, n - 3 + first % 3) ** 2 for first, n in zip(x, lengths))
    for group in range(0, len(plays), 4):
        turns = [
            (i, r, s["turn_rewards"][i - 1] % 2 if i else -1)
            for s in plays[group : group + 4]
            for i, r in enumerate(s["turn_rewards"])
        ]
        index, reward, seen = np.array(turns).T
        found["turns"] += (1 + index) @ by_key(np.mean, reward, seen)
    pool += list(x[x > 20])
    q[ids % 3] += ids
    return found


def main(rlhf, fixtures, folder):
    prepare(fixtures / "qwen3", folder)
    (folder / "model/chat_template.jinja").write_text("{% for m in messages %}{{ m.content }} w02 {% endfor %}")
    (folder / "rows.jsonl").write_text(
        "".join(json.dumps({"question": f"w{20 + i}", "id": i, "level": i % 3}) + "\n" for i in range(12))
    )
    (folder / "walk.py").write_text(WALK)
    logs = "".join(
        f"  log {name}: sum(x * {name}(x, G, by: key{', biased: true' * (name == 'var')}))\n" for name in KEYED
    )
    for layout in ("d1", "d2"):
        steps, pool, q = run(rlhf, folder, COMPARED + logs + "}\n", layout, "--layout", layout), [], np.zeros(3)
        for iteration, step in enumerate(steps, 1):
            for name, value in expected(iteration, read_samples(folder / layout), pool, q).items():
                assert np.isclose(step[name], value, rtol=1e-12), (layout, iteration, name, step[name], value)
        assert len(steps) == 4 and steps[-1]["pooled"] > 0
    for name, program in ("ahead", READ_AHEAD), ("rounds", ROUNDS):
        assert sum(step["ids"] for step in run(rlhf, folder, program, name)) == sum(range(12)), name
    level, u, v = np.array(
        [[step[name] for name in ("level", "u", "v")] for step in run(rlhf, folder, DRAWN, "drawn")]
    ).T
    # Three standard errors, and the Kolmogorov-Smirnov bound at 0.1 %.
    assert level.min() == 1 and abs(level.mean() - 5 / 3) < 0.058 and abs(np.corrcoef(u, v)[0, 1]) < 0.123
    assert abs(np.sort(u) - np.linspace(0, 1, len(u))).max() < 0.08
    print("all equal")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        main(*(Path(argument).resolve() for argument in (*sys.argv[1:3], scratch)))
