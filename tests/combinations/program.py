"""The text of the program that has a set of features, without its plan."""

import re
from enum import Enum
from typing import NamedTuple

from features import Features

ITERATIONS = 3
EVAL_EVERY = 2
TASK = "task.rlhf"
OTHER_TASK = "other.rlhf"
LIBRARY = {"ppo": ["clipped"], "kl": ["k3", "full_kl", "renormalised"], "advantage": ["gae"]}
LORA = {"plain": "lora: { rank: 4, alpha: 16 }", "4-bit": "lora: { rank: 4, alpha: 16, bits: 4 }"}
LORA_TABLES = {"tokens": 'tokens: ["1", "a", "e"]', "head": 'targets: ["all-linear", "lm_head"]'}

# Large, so that a wrong share of the balance loss shows in the gradient norm.
BALANCE_COEFFICIENT = 1.0
# The run that trains the adapter from which a policy may start.
SFT_RUN = "sft"
# The metric that is 0 in every run.
IDENTITY_GAP = "identity_gap"
# Lets a call or a dataset leave out the images of its rows.
IGNORE_IMAGES = "// allow(D326): the text is enough"


class CallKind(Enum):
    GENERATE = "generate"
    FORWARD = "forward"
    TRAIN = "train"
    REWARD = "reward"


class Call(NamedTuple):
    """A call that a plan can place. A reward has no model family."""

    kind: CallKind
    family: str | None


class Program:
    """A GRPO-like program. Each `add_` method contributes the lines of a few features."""

    def __init__(self, features: Features) -> None:
        self.get = features.get
        self.lora = policy_lora(features)
        self.family: str = features["family"]
        self.question = "sums.question" if self.get("second_data_set") else "question"
        self.loss_rows = "D" if self.get("selection") and not self.get("train_over_selection") else "B"
        self.kl_weight = "beta" if self.get("state") else "0.1"

        self.calls: dict[str, Call] = {}
        self.items: list[str] = []
        self.task: list[str] = []
        self.other_task: list[str] = []
        self.batches = ["sums[B: 4]"]
        self.before_training: list[str] = []
        self.advantage_terms = ["r - mean(r, G) + 0.1"]
        self.training = ["lp = logp(policy, roll)"]
        self.loss_terms = ["-" + self.average("clipped(exp(lp - roll.logp), adv, 0.5)")]
        self.after_training: list[str] = []
        self.metrics = ["reward: mean(r)", "length: mean(len(roll, T))", "asked: mean(number(answer))"]

        self.add_policy_and_data()
        self.add_rollout_and_reward()
        self.add_weights()
        self.add_identity()
        self.add_selection()
        self.add_reward_model()
        self.add_states()
        self.add_critic()
        self.add_steps()
        self.add_reference()
        self.add_teacher()
        self.add_policy_terms()
        self.add_coupling()
        self.add_continuation()
        self.add_second_data_set()
        self.add_comparisons()
        self.add_pool()
        self.add_latest()

    def text(self) -> str:
        header = "train policy over D" if self.get("train_over_selection") else "train policy"
        header += "".join(f", {name}: {self.get(name)}" for name in ("minibatch", "epochs") if self.get(name))
        not_finite = ["1e-9 / (iteration - 2)"] if self.get("skip_non_finite") else []
        loss = " + ".join([*self.loss_terms, *not_finite])
        training = [*self.training, f"minimize {loss}", "log live: " + self.average("lp")]
        training += (
            [f"assert {'counted * ' if self.get('zero_weights') else ''}lp <= 0"] if self.get("assertions") else []
        )

        step = [
            *self.before_training,
            "adv = " + " + ".join(self.advantage_terms),
            *block(header, training),
            *self.after_training,
            *(["assert not (abs(adv) > 1e6)"] if self.get("assertions") else []),
            "log " + ", ".join(self.metrics),
        ]
        temperature = 1 if self.get("eval_samples") else 0
        evaluation = [
            f"{self.allowance()}greedy = generate(policy, {self.opening('question')}, temperature: {temperature})[T: ..3]",
            "greedy_logp = logp(policy, greedy)",
            "log confidence: mean(greedy_logp)",
        ]

        lines = [
            *self.items,
            "",
            *block(f"step over {', '.join(self.batches)}, iterations: {ITERATIONS}", step),
            "",
            *block(f"eval every {EVAL_EVERY} over {self.held}", evaluation),
        ]

        body = "".join(line + "\n" for line in lines)
        used = {module: [name for name in names if name + "(" in body] for module, names in LIBRARY.items()}
        return "".join(f"use std.{module} {{ {', '.join(names)} }}\n" for module, names in used.items() if names) + body

    @property
    def held(self) -> str:
        """The name of the held-out rows."""
        return "held" if self.get("measure") else "held_out"

    def add_policy_and_data(self) -> None:
        values = ", nums: int[], truth: json" if self.get("row_values") else ""
        images = ", images: image[]" if self.get("images") else ""
        data = [
            f'data sums = jsonl("sums.jsonl") {{ question: text, answer: text{values}{images} }}',
            f'data {self.held} = jsonl("held_out.jsonl") {{ question: text, answer: text{images} }}',
        ]
        if self.get("task"):
            self.task = [*data, "fn score(roll: rollout) = (chars(roll.text) + chars(answer)) % 3"]
            if self.get("python_reward"):
                self.task[-1] = (
                    'reward score(response: text) -> float = python("user_code.py:partial_score", '
                    "timeout: 100, workers: 1, unscored: true)"
                )
            self.other_task = [data[0].replace("sums.jsonl", "others.jsonl"), data[1]]
            self.other_task.append("fn score(roll: rollout) = 0.5 * (chars(roll.text) % 4)")
            columns = re.findall(r"(\w+):", data[0])
            if self.get("hint"):
                prompt = self.prompt("question").replace(")", ', system: "so")')
                self.task += ['param stop: text[] = ["z", "9"]', f"fn prompt() = {prompt}"]
                self.other_task.append(f"fn prompt() = {self.prompt('answer')}")
                columns.append("prompt")
            self.items.append(f'use "{TASK}" {{ sums, {self.held}, score, {", ".join(columns)} }}')
        else:
            self.items += data

        balance = f"balance: {BALANCE_COEFFICIENT}" if self.get("balance_loss") == "option" else None
        self.trained_model("policy", "causal", self.lora, balance)

        conditions = {
            "column": f"chars({self.question}) % 5 < 1 + iteration",
            "few": "number(answer) < 4 + iteration",
            "state": "seen < 0.4",
        }
        if self.get("filter"):
            self.batches[0] += " where " + conditions[self.get("filter", "")]
        if self.get("token_filter"):
            self.batches[0] += (
                f" {'and' if self.get('filter') else 'where'} tokens({self.prompt(self.question)}) % 7 != 3"
            )
        if self.get("priority"):
            self.batches[0] += f" {self.get('priority')} 1 + (number(answer) + iteration) % 4"

    def add_rollout_and_reward(self) -> None:
        options = f", temperature: {self.get('temperature')}" if self.get("temperature") else ""
        options += f", stale: {self.get('stale')}" if self.get("stale") else ""
        options += ', stop: ["e", "7"], min_tokens: 2' if self.get("stop") else ""
        options += ", include_stop: false" if self.get("stop_excluded") else ""
        options += f", min_p: {self.get('min_p')}" if self.get("min_p") else ""
        options += f", {self.get('renormalize')}, renormalize: true" if self.get("renormalize") else ""
        options += ", replay_routing: true" if self.get("replay_routing") else ""
        options += ', engine: sglang("http://replaced.invalid")' if self.get("engine") else ""

        question = f'{self.question} + join(nums, "+")' if self.get("row_values") else self.question
        max_tokens = 12 if self.get("environment") else 9
        if skipped := {"prompts": "number(answer)", "responses": "number(answer) + index(G)"}.get(
            self.get("generate_where", "")
        ):
            options += f", where: ({skipped}) % 4 != 0"
        options += self.add_prefix(self.prompt(question))
        group = "G" if self.get("prefix") in ("trunk", "draft") else "G: 3"
        opening = self.opening(question)
        if self.get("hint"):
            self.before_training.append(f'hinted = if chars({question}) % 2 == 0 then prompt + "!" else "a " + prompt')
            opening = opening.replace(self.prompt(question), "hinted", 1)
        self.generate("roll", f"generate({self.add_samplers()}, {opening}{options})[{group}, T: ..{max_tokens}]")
        if self.get("stale"):
            self.advantage_terms.append("0.05 * roll.age")

        rewards = ['(if matches(roll.text, "[a-c]") then 1 else 0)']
        if self.get("thoughts"):
            rewards.append("0.1 * chars(roll.answer) - 0.03 * chars(roll.thought)")

        if environment := self.get("environment"):
            limits = "turns: 3, timeout: 100, otherwise: -1, workers: 3"
            if self.get("environment_factory"):
                environment, limits = "make", f'args: {{ name: "{environment}" }}, {limits}'
            source = f'python("user_code.py:{environment}", {limits})'
            if self.get("agent"):
                fails = "true" if environment == "FailingGame" else "false"
                roles = f', roles: "{self.get("roles")}"' if self.get("roles") else ""
                source = f'agent("user_code.py:agent", args: {{ fails: {fails} }}, turns: 4, timeout: 100, otherwise: -1, workers: 3{roles})'
                self.advantage_terms.append(
                    "0.3 * sum(roll.turn_reward, T, by: roll.role) + 0.01 * roll.threads + (if roll.failed then 0.1 else 0)"
                )
            self.items.append(f"env game(answer: text) = {source}")
            if self.get("environment_choice"):
                shorter = re.sub(r"turns: \d", "turns: 2", source)
                self.items.append(f"env short_game(answer: text) = {shorter}")
            rewards.append("roll.reward")
            self.metrics.append("turns: mean(roll.turns)")

        workers = 4 if self.get("rewards_on_samplers") else 1
        if self.get("python_reward"):
            script = f'python("user_code.py:grade", timeout: 100, workers: {workers})'
            if self.get("secret_param"):
                self.items.append('param licence: secret = "open sesame"')
                script = script.replace("timeout:", "args: { licence: licence }, timeout:")
            self.items.append(f"reward grade(t: text, a: text) -> float = {script}")
            condition = ", where: chars(roll.text) % 3 != 0" if self.get("reward_where") else ""
            self.before_training.append(
                f"graded = grade(roll.{'answer' if self.get('thoughts') else 'text'}, answer{condition})"
            )
            self.calls["graded"] = Call(CallKind.REWARD, None)
            is_chosen = self.get("reward_condition")
            rewards.append("(if number(answer) % 3 == 0 then graded else 0.5)" if is_chosen else "graded")

        if self.get("row_values"):
            script = f'python("user_code:compute_score", args: {{ weight: 0.1 }}, timeout: 100, workers: {workers})'
            self.items.append(f"reward of_row(response: text, ground_truth: json) -> float = {script}")
            self.before_training.append("by_row = of_row(roll.text, truth)")
            self.calls["by_row"] = Call(CallKind.REWARD, None)
            rewards.append("by_row")

        if self.get("replaced_sources"):
            self.items.append(
                f'reward given(response: text) -> float = python("absent.py:absent", timeout: 100, workers: {workers})'
            )
            rewards.append("given(roll.text)")
        if self.get("score_parts"):
            self.before_training += ["scored = score(roll)", "each = reward_parts(scored)[PART]"]
            rewards += ["scored", "0.1 * sum(reward_weights(PART) * (each - mean(each, G)) ^ 2, PART)"]
            self.advantage_terms.append("0.05 * suffix_sum(at_turns(r, T), T)")
        elif self.get("task"):
            rewards.append("score(roll)")

        self.before_training.append("r = " + " + ".join(rewards))

    def add_weights(self) -> None:
        weights = {
            "groups": "number(answer) % 4 / 2",
            "responses": "(number(answer) + index(G)) % 3 / 2",
            "batch": "number(answer) % 4 / 2 * abs(iteration - 2)",
        }
        if weight := weights.get(self.get("zero_weights", "")):
            self.before_training.append(f"counted = {weight}")

    def add_samplers(self) -> str:
        """The first argument of `generate`."""
        match self.get("role_model"):
            case "frozen":
                self.model("adviser", "causal", self.family)
            case "trained":
                self.trained_model("adviser", "causal")
                self.after_training.append(
                    'train adviser { minimize -mean(if roll.role == "adviser" then logp(adviser, roll) * adv else 0) }'
                )
            case _:
                return "policy"
        return "{ solver: policy, adviser: adviser }"

    def add_prefix(self, prompt: str) -> str:
        """The options of `generate` that give the prefix."""
        match self.get("prefix"):
            case "text":
                self.before_training.append('start = answer + " is"')
            case "demonstration":
                self.before_training.append(f"start = answer({prompt}, answer)[H: ..24]")
            case "trunk":
                self.generate("start", f"generate(policy, {prompt})[G: 3, H: ..3]")
            case "draft":
                self.items.append("data drafts = pool(size: 1, per: sums) { said: rollout }")
                self.before_training.append("start = latest(drafts.said)[G: 3, H: ..9]")
                self.after_training.append("next drafts = append(B, said: roll)")
            case _:
                return ""
        self.metrics.append("given: mean(if roll.given then roll.logp else 0)")
        return ", prefix: start, keep: 2 * index(G)"

    def add_latest(self) -> None:
        if not self.get("latest"):
            return
        self.items.append("data last_time = pool(size: 2, per: sums) { said: rollout, gain: float[G] }")
        self.after_training.append("next last_time = append(B, said: roll, gain: r, where: number(answer) % 5 != 1)")
        self.before_training.append("last_gain = latest(last_time.gain, otherwise: 0.5)")
        self.advantage_terms.append("0.2 * last_gain")
        if self.get("latest") == "rollout":
            self.before_training.append("last_said = latest(last_time.said)[G, E: ..12]")
            self.forward("last_logp", "logp(policy, last_said)")
            self.advantage_terms.append("0.05 * mean(last_logp - 0.5 * last_said.logp, E)")

    def add_identity(self) -> None:
        """Scoring a picked response equals picking its score, where a statistic of the batch chooses it."""
        if not self.get("identity"):
            return
        self.before_training += [
            "usual = (floor(sum(chars(roll.text))) + chars(answer)) % 3",
            "typical = pick(roll, G, usual)",
        ]
        self.items.append(
            'reward checksum(t: text) -> float = python("user_code.py:checksum", timeout: 100, workers: 1)'
        )
        for name, rollout in (("of_typical", "typical"), ("of_all", "roll")):
            self.before_training.append(f"{name} = checksum({rollout}.text)")
            self.calls[name] = Call(CallKind.REWARD, None)
        # Reversing the rows commutes with counting the characters of their texts.
        self.before_training.append("opposite = count(chars(answer), B) - 1 - index(B)")
        reversal_gap = "max(abs(chars(pick(roll.text, B, opposite)) - pick(chars(roll.text), B, opposite)))"
        self.metrics.append(f"{IDENTITY_GAP}: max(abs(of_typical - pick(of_all, G, usual))) + {reversal_gap}")

    def add_selection(self) -> None:
        conditions = {
            "variance": "std(r, G) > 0",
            "limit": "std(r, G) > 0, limit: 2",
            "rounds": "max(r, G) > min(r, G) and max(len(roll, T), G) % 2 == 1, limit: 4, rounds: 3",
            "all-but-one": "number(answer) < max(number(answer), B)",
            "one": "number(answer) == max(number(answer), B)",
            "sometimes-empty": "iteration != 2",
        }
        if self.get("selection"):
            warm = "iteration > 1 and " if self.get("critic_warmup") else ""
            self.before_training.append("rows D = B where " + warm + conditions[self.get("selection", "")])

    def add_reward_model(self) -> None:
        if not self.get("reward_model"):
            return
        if self.get("reward_model") == "trained":
            self.trained_model("judge", "scalar", "per: response")
            self.after_training.append("train judge { minimize mean((score(judge, roll) - r) ^ 2) }")
        else:
            self.items.append("// allow(D315): any scores will do")
            self.model("judge", "scalar", self.family, "per: response")
        self.forward("judged", "score(judge, roll)")
        self.advantage_terms.append("0.1 * judged")
        self.metrics.append("score: mean(judged)")

    def add_states(self) -> None:
        if self.get("row_state"):
            self.items.append("state seen: float[sums] = 0")
            self.advantage_terms.append("0.1 * seen")
            self.after_training.append("next seen = seen + 0.3 + 0.1 * mean(r, G)")
            self.metrics.append("seen: mean(seen)")
        if self.get("state"):
            self.items.append("state beta: float = 0.1")
            self.loss_terms.append("beta * " + self.average("lp ^ 2 / 10"))
            self.after_training.append("next beta = 0.8 * beta + 0.02 * mean(r) - 0.002 * mean(roll.logp)")
            self.metrics.append("beta: beta")

    def add_critic(self) -> None:
        critic = self.get("critic")
        if not critic:
            return
        self.trained_model("critic", "scalar", "per: token", LORA["plain"] if critic == "lora" else None)
        self.after_training.append("train critic { minimize mean((value(critic, roll) - gain - v) ^ 2) }")
        if critic == "target":
            self.items.append("model target = frozen(critic)")
            self.after_training.append("next target = lerp(target, critic, 0.5)")
        self.forward("v", "value(target, roll)" if critic == "target" else "value(critic, roll)")
        token_rewards = "roll.turn_reward" if self.get("environment") else "at_last(r, T)"
        self.before_training.append(f"gain = gae({token_rewards}, v, 1, 0.9, if roll.finished then 0 else v.end)")
        self.advantage_terms.append("0.2 * gain")
        self.metrics.append("value: mean(v)")

    def add_steps(self) -> None:
        if not self.get("steps"):
            return
        self.before_training.append('steps = split(roll, ".")[S: ..3]')
        match self.get("steps"):
            case "rule":
                self.before_training.append("step_value = chars(steps.text)")
            case "rollouts":
                self.generate("branches", "generate(policy, steps)[K: 2, U: ..3]")
                self.before_training.append("step_value = mean(chars(steps.before + branches.text), K)")
            case "reward-model":
                self.forward("step_value", "score(judge, steps)")
            case "logp":
                self.forward("step_logp", "logp(policy, steps)")
                self.before_training.append("step_value = sum(step_logp, T)")
        self.advantage_terms.append("0.05 * suffix_sum(at_last(step_value, T), T)")
        self.metrics.append("steps: mean(len(steps, S))")

    def add_reference(self) -> None:
        if not self.get("reference"):
            return
        self.items.append("model anchor = frozen(policy)")
        self.forward("ref", "logp(anchor, roll)")
        self.loss_terms.append(f"{self.kl_weight} * " + self.average("k3(lp, ref)"))
        self.metrics.append("ref: mean(counted * ref)" if self.get("zero_weights") else "ref: mean(ref)")
        updates = {"ema": "lerp(anchor, policy, 0.3)", "periodic": "if iteration % 2 == 0 then policy else anchor"}
        if update := updates.get(self.get("reference", "")):
            self.after_training.append("next anchor = " + update)

    def add_teacher(self) -> None:
        """Distillation from a teacher, or else from the reference model."""
        teacher, vocabulary, has_prompt = self.get("teacher"), self.get("vocabulary", ""), self.get("teacher_prompt")
        if not (teacher or vocabulary or has_prompt):
            return
        is_served = self.get("served_teacher")
        if is_served:
            self.items.append(f'model teacher = causal("./{teacher}", engine: sglang("http://teacher.invalid"))')
        elif teacher:
            self.model("teacher", "causal", teacher)
        prompt = ", prompt: " + self.prompt(f'{self.question} + " is " + answer') if has_prompt else ""
        prompt += ", temperature: 1" if is_served else ""
        axis = {"full": "[V]", "top-k": "[V: 8]"}.get(vocabulary, "")
        self.before_training.append(f"q = logp({'teacher' if teacher else 'anchor'}, roll{prompt}){axis}")
        # Otherwise `q` and `ref` are one call.
        if is_served:
            self.calls["q"] = Call(CallKind.REWARD, None)
        elif teacher or has_prompt:
            self.calls["q"] = Call(CallKind.FORWARD, teacher or self.family)
        weight, term = 0.02, "(lp - q) ^ 2"
        if vocabulary:
            self.training.append("p = logp(policy, roll)[V]")
            weight, term = 0.3, "full_kl(renormalised(p, V), renormalised(q, V), V)"
        if self.get("teacher_condition"):
            term = f'if matches(answer, "[13579]$") then {term} else 0'
        self.loss_terms.append(f"{weight} * {self.average(term)}")

    def add_policy_terms(self) -> None:
        if self.get("sampler_top_k"):
            self.before_training.append("likely = roll.logp[L: 4]")
            self.training.append("now = logp(policy, roll)[L]")
            self.loss_terms.append("-0.3 * " + self.average("sum(exp(likely) * now, L)"))
            self.metrics.append("sampler_mass: mean(sum(exp(likely), L))")
        if self.get("entropy"):
            self.loss_terms.append("-0.05 * " + self.average("entropy(policy, roll)"))
        choices = {"top": "top(roll, G, by: r, k: 2)", "pick": "pick(roll, G, argmax(r, G))"}
        if choice := choices.get(self.get("best_of_group", "")):
            self.before_training.append("best = " + choice)
            self.loss_terms.append("-0.2 * mean(logp(policy, best))")

    def add_coupling(self) -> None:
        """A term whose gradient at a token depends on its response, its row or the whole minibatch."""
        coupling, rows = self.get("coupling"), self.loss_rows
        if not coupling:
            return

        if coupling == "pair":
            self.before_training += ["win = pick(roll, G, argmax(r, G))", "lose = pick(roll, G, argmax(-r, G))"]
            for side in ("win", "lose"):
                self.before_training.append(f"old_{side} = logp(policy, {side})")
            self.metrics.append("old_margin: mean(old_win) - 0.5 * mean(old_lose)")
            self.training.append("margin = 0.1 * (sum(logp(policy, win), T) - 0.5 * sum(logp(policy, lose), T))")
        else:
            self.training.append("total = 0.1 * sum(lp, T)")

        terms = {
            "response": f"-mean(log_sigmoid(total + r), [{rows}, G])",
            "group": f"-mean(log_sigmoid(total - mean(total, G) - 0.3 * pick(total, G, (index(G) + 1) % 3)), [{rows}, G])",
            "pair": f"-mean(log_sigmoid(margin), {rows})",
            # Live numbers choose the responses, whose lengths are the denominator.
            "live-pick": f"-mean(pick(lp, G, argmax(total, G)), [{rows}, T])",
            # E024 refuses a nonlinear function of a reduction over rows, so these two couple rows by choosing one.
            "batch-pick": f"-mean(log_sigmoid(total - pick(total, B, argmax(mean(r, G), B))), [{rows}, G])",
            "batch-top": "-mean(log_sigmoid(top(mean(total, G), B, by: mean(total, G), k: 1)))",
        }
        self.loss_terms.append(terms[coupling])

    def add_continuation(self) -> None:
        if not self.get("continuation"):
            return
        prompt = 'chat(roll, "sure?")' if self.get("continuation") == "turn" else "roll"
        self.generate("again", f"generate(policy, {prompt})[A: ..3]")
        gain = "exp(logp(policy, again) - again.logp) * (chars(again.text) - 3)"
        self.loss_terms.append("-" + self.average(gain, tokens="A"))
        self.metrics.append("again: mean(again.logp)")

    def add_second_data_set(self) -> None:
        kind = self.get("second_data_set")
        if not kind:
            return

        if self.get("trl_forms"):
            form = "plain" if self.get("raw_prompts") else "chat"
            self.items.append(
                f'data demos = jsonl("demos.jsonl", trl: {form}) {{ prompt: chat from "question", completion: chat from "shown" }}'
            )
        else:
            self.items.append('data demos = jsonl("demos.jsonl") { question: text, shown: text }')

        self.batches.append(f"demos[C: {2 if kind == 'sampled' else 3}]")
        prompt = self.prompt("demos.question", images=None)
        if kind == "sampled":
            self.generate("demo", f"generate(policy, {prompt})[W: ..3]")
        else:
            example = "demos.prompt, completion" if self.get("trl_forms") else f"{prompt}, shown"
            example += f", end: {self.get('answer_end')}" if self.get("answer_end") else ""
            self.before_training.append(f"demo = answer({example})[W: ..{2400 if kind == 'long' else 24}]")
            self.forward("demo_logp", "logp(policy, demo)")
            self.metrics.append("demo_logp: mean(demo_logp)")
        self.loss_terms.append("-0.2 * mean(logp(policy, demo))")

    def add_comparisons(self) -> None:
        match self.get("keyed"):
            case "text":
                self.advantage_terms.append(
                    '0.3 * mean(r, [B, G], by: extract(roll.text, "[a-z]")) + 0.01 * chars(join(roll.text, G, ","))'
                )
            case "tokens":
                self.advantage_terms.append("0.02 * mean(roll.logp, [G, T], upto: index(T) + index(G))")
                self.advantage_terms.append("0.2 * softmax(r, G) / suffix_sum(1, T)")
                self.loss_terms.append("0.01 * " + self.average("lp * softmax(lp, T)"))
            case "live":
                self.loss_terms.append(
                    "0.01 * " + self.average("lp * (mean(stop(lp), [B, G, T], by: index(T)) - mean(stop(lp)))")
                )
        if self.get("uniform"):
            self.loss_terms.append("-0.1 * " + self.average("lp * (uniform(T) - uniform(B))"))
        if self.get("turns"):
            self.before_training.append("turns = split(roll)[S: ..4]")
            self.advantage_terms.append("at_last(mean(turns.reward, [G, S], by: turns.observation), T)")

    def add_pool(self) -> None:
        kind = self.get("pool")
        if not kind:
            return

        rows = "D" if self.get("selection") else "B"
        columns, cells = {
            "groups": ("said: rollout, gain: float[G]", f"{rows}, said: roll, gain: r"),
            "responses": ("said: rollout, gain: float", f"[{rows}, G], said: roll, gain: r, where: r > 0"),
            "prompts": ("said: text, gain: float", f"{rows}, said: {self.question}, gain: mean(r, G)"),
        }[kind]
        if kind == "prompts" and self.get("images"):
            columns += ", seen_then: image[]"
            cells += ", seen_then: images"

        self.items.append(f"data kept = pool(size: 5) {{ {columns} }}")
        self.batches.append("kept[R: 3]")
        self.after_training.append(f"next kept = append({cells})")

        if kind == "prompts":
            self.generate("replayed", f"generate(policy, {self.prompt('kept.said', images='kept.seen_then')})[P: ..3]")
        else:
            self.before_training.append("replayed = kept.said")
        self.loss_terms.append(
            "-0.3 * mean(exp(logp(policy, replayed) - replayed.logp) * (kept.gain + 0.1 * replayed.age))"
        )

    def model(self, name: str, head: str, family: str, *options: str | None) -> None:
        # A GPU computes in bf16 unless the model says otherwise.
        dtype = "dtype: bf16" if self.get("bf16") else "dtype: f32" if self.get("cuda") else None
        dtype = None if self.get("dtype_flag") else dtype
        start = f"{SFT_RUN}/policy-adapter" if name == "policy" and self.get("from_adapter") else family
        residual = "f32_residual: true" if self.get("f32_residual") else None
        template = 'template: "thinking.jinja"' if self.get("thoughts") and name == "policy" else None
        image_tokens = "image_tokens: 45" if self.get("images") else None
        arguments = ", ".join(filter(None, [f'"./{start}"', *options, dtype, residual, template, image_tokens]))
        self.items.append(f"model {name} = {head}({arguments})")

    def trained_model(self, name: str, head: str, *options: str | None) -> None:
        # A large eps keeps Adam from making a full step of a gradient that is only rounding error.
        adamw = "lr: linear(2e-3, 2), eps: 1e-3"
        adamw += ", weight_decay: 0.1, clip: 0.3" if self.get("weight_decay") else ""
        adamw += ", bits: 8" if self.get("adam_8bit") else ""
        self.model(name, head, self.family, *options, f"optim: adamw({adamw})")
        self.calls[f"train {name}"] = Call(CallKind.TRAIN, self.family)

    def allowance(self) -> str:
        """The comment above a call whose rows have images, which the agent does not take."""
        return f"{IGNORE_IMAGES}\n  " if self.get("agent") and self.get("images") else ""

    def generate(self, name: str, expression: str) -> None:
        self.before_training.append(f"{self.allowance()}{name} = {expression}")
        self.calls[name] = Call(CallKind.GENERATE, self.family)

    def forward(self, name: str, expression: str) -> None:
        self.before_training.append(f"{name} = {expression}")
        self.calls[name] = Call(CallKind.FORWARD, self.family)

    def prompt(self, text: str, images: str | None = "images") -> str:
        if images and self.get("images"):
            return f"chat({text}, images: {images})"
        return text if self.get("raw_prompts") else f"chat({text})"

    def opening(self, text: str) -> str:
        prompt = [] if self.get("agent") else [self.prompt(text)]
        choice = "if number(answer) % 4 == 0 then short_game(answer) else " if self.get("environment_choice") else ""
        return ", ".join([*prompt, f"with: {choice}game(answer)"] if self.get("environment") else prompt)

    def average(self, per_token: str, tokens: str = "T") -> str:
        if self.get("zero_weights"):
            per_token = f"counted * ({per_token})"
        if self.get("mean_per_response"):
            return f"mean(mean({per_token}, {tokens}), [{self.loss_rows}, G])"
        return f"mean({per_token}, [{self.loss_rows}, G, {tokens}])"


def policy_lora(features: Features) -> str:
    """The policy's `lora:`; empty without one."""
    lora = LORA.get(features.get("lora", ""), "")
    tables = LORA_TABLES.get(features.get("lora_tables", ""))
    return lora.replace(" }", f", {tables} }}") if tables else lora


def first_adapter(features: Features) -> str:
    """An SFT program whose adapter fits into the policy's rank if it is to be continued, and else does not."""
    rank = 3 if features["from_adapter"] == "continued" else 5
    lora = policy_lora(features).replace("rank: 4", f"rank: {rank}")
    step = ["gold = answer(question, answer)[W: ..8]", "train policy { minimize -mean(logp(policy, gold)) }"]
    lines = [
        *([IGNORE_IMAGES] if features.get("images") else []),
        'data sums = jsonl("sums.jsonl") { question: text, answer: text }',
        f'model policy = causal("./{features["family"]}", {lora}, optim: adamw(lr: 5e-3))',
        *block("step over sums[B: 2], iterations: 1", step),
    ]
    return "".join(line + "\n" for line in lines)


def block(header: str, lines: list[str]) -> list[str]:
    return [header + " {", *("  " + line for line in lines), "}"]


def evaluated_metric(features: Features) -> str:
    """The metric of the evaluation. A mixture has one for each task."""
    return "task.confidence" if features.get("mixture") else "confidence"
