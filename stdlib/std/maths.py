"""`python("std.maths:equal")`: checks the final answer of a response against a gold answer.

This module extracts the answer and separates words and units from formulas. Math-Verify compares the formulas.
The interpreter passes a response without its thought.
"""

import re
from contextlib import suppress
from dataclasses import replace
from itertools import accumulate, pairwise
from typing import Any

try:
    from math_verify import LatexExtractionConfig, parse, verify
    from math_verify.errors import TimeoutException
    from math_verify.utils import timeout
    from sympy import Eq, Expr, MatrixBase, log, preorder_traversal
except ModuleNotFoundError as error:
    raise ModuleNotFoundError("std.maths needs `pip install math-verify`") from error

# Limits per response: characters read around an answer marker, length and nesting depth of a formula, and candidates.
WINDOW = 5000
MAX_LENGTH = 1000
MAX_DEPTH = 20
MAX_CANDIDATES = 20

# One pattern per known unit. Any other word after a number is an unknown unit, which matches every unit.
UNITS = (
    "mm|millimet(?:er|re)s? cm|centimet(?:er|re)s? m|met(?:er|re)s? km|kilomet(?:er|re)s? inch(?:es)? ft|feet|foot "
    "yds?|yards? mi|miles? mg|milligrams? g|grams? kg|kilograms? lbs?|pounds? oz|ounces? ml|millilit(?:er|re)s? "
    r"l|lit(?:er|re)s? s|secs?|seconds? mins?|minutes? h|hrs?|hours? days? weeks? months? yrs?|years? a\.?m p\.?m "
    "cents? dollars? north south east west increase decrease profit|gain loss mph kph c|celsius f|fahrenheit"
)
POWERS = (r"\^\{?2|\bsq(?:uared?)?\b", r"\^\{?3|\bcub(?:ic|ed)\b")
SCALES = {
    "dozen": "12",
    "hundred": "10^2",
    "thousand": "10^3",
    "million": "10^6",
    "billion": "10^9",
    "trillion": "10^12",
}
ABBREVIATION = r"(?:[mck]m|ft|yds?|mi|[mk]g|lbs?|oz|m[lL]|hrs?|yrs?|sq|mph|kph|[kMG]?Hz|[ap]\.m|(?<=\d )[ap]m)\b"
NO_UNIT = r"(?i)\b(?:not|wrong|factorial|plus|minus|halves|thirds|(?:four|fif|six|seven|eigh|nin|ten|hundred)ths)\b|\d[ ~]+(?:squared|cubed)"

# A word contains a vowel and is not an alphabetical sequence, so that `xy`, `mgh` and `abc` remain products.
WORD = (
    r"(?<![a-zA-Z\\])(?<!\\begin\{)(?<!\\end\{)(?<!\\operatorname\{)(?<![_^]\{)(?!(?i:abc|abcd|abcde|uvw)\b)"
    r"(?:(?i:(?=[a-z]*[aeiou])[a-z]{3,}|o[a-z]|[a-z]o|i[fnst]|a[nst]|[bhmw]e|up|by)|[A-Z]{2,}s)"
    r"(?:['’][a-z]+)?(?![a-zA-Z])"
)
HEDGE = r"(?i)\b(?:or|maybe|perhaps|possibly|alternatively|(?:could|might|may)(?: also)? be)\b"
RETRACTION = r"(?i)\b(?:wait|actually|correction)\b"
CLAUSE_END = r"\. (?!Or\b|Maybe|Perhaps)(?=[A-Z])|[,( ]+(?:because|since|as|which)\b"
LEAD_IN = r"(?i)\banswer[ *]*(?::|is\b[ *]*:?)"

# Substitutions for notation that Math-Verify misreads, applied in order. A `~` marks where `\text{…}` began.
NOTATION = (
    (r"<<[^<>]*>>|\\(?:boxed|fbox|displaystyle)\b|\\(?:left|right)\b\.?|\\!\s*|[€£¥`]", ""),
    (r"(?<=[\w)])\*\*(?=[\d(])", "^"),
    (r"(?<!\\)\\(?:[,;: ]|q?quad\b)|~|[^\S\n]", " "),
    (r"\\?\$|(?<!\\)\\[()\[\]]|\*\*", ""),
    (r"\\mathrm\s*\{([deijxyzCP])\}", r" \1"),
    (r"\\(?:text(?:bf|it|rm|normal)?|mbox|mathrm)\s*\{ *([^{}]*)\}", r" ~\1 "),
    (r"(?s)\\begin\{.*\\end\{", lambda environment: environment[0].replace("\n", " ")),
    (r" +", " "),
    (r"(?<![\\a-zA-Z{])(sqrt|pi|sin|cos|tan|ln|log|exp)(?![a-zA-Z])", r"\\\1"),
    (r"(?i)(?<!\\)\binf(?:inity)?\b", r"\\infty"),
    (r"√ ?(\d+|[a-z]|\([^()]*\))", r"\\sqrt{\1}"),
    (r"°", r"^\\circ "),
    (r"(\\circ\}?) *([CF])\b", r"\1 ~\2"),
    (r"[–−]", "-"),
    (r"(?<![\w.^/])(\d+) (\d+)/(\d+)", r"\1\\frac{\2}{\3}"),
    (r"²", "^2"),
    (r"³", "^3"),
    (r" ?~?\b(?:percent|per cent)\b", "%"),
    (r"(?<![\d.^_])\d{1,3}(?: \d{3})+(?!\d)", lambda number: number[0].replace(" ", "")),
    (rf"(?i)(?<=[\d}}]) ?~?({'|'.join(SCALES)})\b", lambda scale: rf"\times {SCALES[scale[1].lower()]}"),
    (r"(?i)\b(?:the )?square root of (\d+)", r"\\sqrt{\1}"),
    (r"(?i)\b(?:negative|minus) (?=[\d\\])", "-"),
    (r"(?<=\d) (?:over|out of|divided by) (?=\d)", "/"),
    (r"(?<=\d) times (?=[\d\\])", r"\\times "),
    (r"\b(?:less|fewer|smaller) than (?=\d)", "x<"),
    (r"\b(?:greater|more|larger) than (?=\d)", "x>"),
    (
        r"(\d*)\.(\d*)\\overline\{(\d+)\}",
        lambda m: rf"\frac{{{m[1]}{m[2]}{m[3]}-0{m[1]}{m[2]}}}{{{'9' * len(m[3])}{'0' * len(m[2])}}}",
    ),
    (r"(?<![\w.])(\d+(?:\.\d+)?)[eE]\+?(-?\d+)\b", r"\1\\times 10^{\2}"),
    (r"(?<=\d) ?[x×*] ?10\^\{?(-?\d+)\}?", r"\\times 10^{\1}"),
    (r"\^(-\d+|\d{2,})", r"^{\1}"),
)

# Math-Verify's unit removal is disabled: it reduces `2ab` to 2, and `5 \text{ or } 6 \text{ cm}` to 5.
LATEX = LatexExtractionConfig(normalization_config=replace(LatexExtractionConfig().normalization_config, units=False))


def equal(response: str | None, answer: str | None) -> bool:
    """Whether the final answer of `response` equals `answer`, a string or a number. Raises ValueError if `answer` is empty."""
    gold = gold_of("" if answer is None else str(answer))
    if not gold.strip("~{} "):
        raise ValueError(f"the answer {str(answer)[-60:]!r} is empty")

    is_prose = bool(re.search(WORD, without_units(gold)[0]))
    candidates = list(dict.fromkeys(candidates_of((response or "").strip(), gold if is_prose else None)))
    if not 0 < len(candidates) <= MAX_CANDIDATES:
        return False

    # Several candidates are correct if they match the gold answer as a list, or if each one matches it.
    return same(gold, ", ".join(candidates)) or (
        len(candidates) > 1 and all(same(gold, candidate) for candidate in candidates)
    )


def gold_of(answer: str) -> str:
    """Extracts the gold answer: the text after `####`, the last boxed expression, or the whole text."""
    tail = answer.rpartition("####")[2].strip()
    text = answer if "\n" in tail and "\\boxed" in answer else tail
    if (boxed := boxes(text)) is not None:
        return ", ".join(boxed)

    text = re.sub(r"(?<=[\d}]) (?=[a-zA-Z]\$)", "", text)  # A letter inside `$…$` is a variable, not a unit.
    closing = re.search(rf"{LEAD_IN}([^\n]+)$", text)
    return one_formula(closing[1] if closing and not re.search(WORD, normalized(closing[1])) else text)


def candidates_of(text: str, prose: str | None) -> list[str]:
    """Extracts the response's final answer, or several if it lists them. `prose` is the gold answer if that contains words."""
    if "<answer>" in text:
        text = around(text, text.rfind("<answer>"))
        tags = re.finditer(r"(?s)<answer>((?:(?!<answer>).)*?)(?:</answer>|$)", text)
        contents = groups(text, [(*tag.span(), tag[1].strip()) for tag in tags])[-1]
        return [candidate for content in contents for candidate in candidates_of(content, prose) or [""]]
    if (boxed := boxes(text)) is not None:
        return boxed

    text = text[-WINDOW:]
    # A Markdown heading also starts with `####`, but it is followed by more lines and is not a bare number.
    hashes = re.search(r"####(?!.*####)(\s*[^\n]+$| *[-$\d.,/]+ *(?=\n))", text, re.DOTALL)
    text = normalized(hashes[1] if hashes else text)
    if prose and spelling(text) == spelling(prose):
        return [text]

    # "Answer:" takes precedence over "the answer is", and a later one over an earlier one.
    for mark in sorted(re.finditer(LEAD_IN, text), key=lambda mark: ("is" not in mark[0], mark.start()), reverse=True):
        rest = text[mark.end() :].strip()
        line = rest.partition("\n")[0]
        clause = re.split(CLAUSE_END, line)[0].strip()
        if prose:
            return [line if spelling(line) == spelling(prose) else clause]
        if stated := formulas(clause):
            retraction = re.search(RETRACTION, rest[len(clause) :])
            corrected = formulas(retraction.string[retraction.end() :]) if retraction else []
            return corrected[-1] if corrected else stated[0]
        if clause == rest and "is" not in mark[0]:
            return []

    # Without any marker, the answer is the last sentence or formula.
    if prose:
        sentence = re.split(CLAUSE_END, re.split(r"\n|\. (?!Or\b)", text)[-1])[0]
        return [re.sub(r"(?i)^(?:(?:so|thus|therefore),? )?(?:it|they|the \w+) (?:is |are )?", "", sentence)]
    return (formulas(text) or [[]])[-1]


def around(text: str, position: int) -> str:
    return text[max(0, position - WINDOW) : position + WINDOW]


def boxes(text: str) -> list[str] | None:
    """Returns the contents of the last box and of boxes listed with it. None without a box; empty if the last is unclosed."""
    last = max(text.rfind("\\boxed"), text.rfind("\\fbox"))
    if last < 0:
        return None

    text = re.sub(r"\\boxed +([^\s{$]+)", r"\\boxed{\1}", around(text, last))
    spans: list[tuple[int, int, str]] = []
    opened: list[re.Match[str]] = []
    is_closed = True
    for token in re.finditer(r"\\(?:boxed|fbox)\s*\{|\\.|[{}]", text):
        if token[0] == "{":
            opened.append(token)
        elif len(token[0]) > 2:  # A box opens. An escaped character has length 2.
            opened.append(token)
            is_closed = False
        elif token[0] == "}" and opened and (box := opened.pop())[0] != "{":
            is_closed = True
            spans = [span for span in spans if span[0] < box.start()]
            if content := text[box.end() : token.start()].strip():
                spans.append((box.start(), token.end(), content))

    if not is_closed:
        return []
    return [one_formula(content) for content in groups(text, spans)[-1]] if spans else None


def formulas(text: str) -> list[list[str]]:
    """Returns the formulas between the words of a text, grouped into lists."""
    if "\n" not in text and not re.search(WORD, without_units(text)[0]):
        return [[result_of(text)]] if text else []

    spans = []
    gaps = re.finditer(rf"(?:~?{WORD}|\n|[.?:](?:\s|$)|(?<=[a-z])!|\b[aAI] (?=\d)|(?<=\d )[aI](?= [a-z]{{2}}))", text)
    for (_, start), (end, _) in pairwise([(0, 0), *(gap.span() for gap in gaps), (len(text), 0)]):
        piece = re.sub(r"^(?:[ ,;)]*[*/+x] .*=|[^\w\\(\[{|.-]+)|[^\w)\]}|%!]+$", "", text[start:end])
        piece = piece.rstrip(")") if "(" not in piece and "[" not in piece else piece
        is_choice = re.fullmatch(r"\(?[A-E]\)?", piece) and text.endswith(("is", "option", "choice"), 0, start)
        if (is_choice or re.search(r"[\d\\π]|\w ?[-+=/^<>] ?\w", piece)) and not text.endswith("not", 0, start):
            start = text.index(piece, start)
            spans.append((start, start + len(piece), result_of(piece)))
    return groups(text, spans)


def result_of(formula: str) -> str:
    """Returns the result of a calculation such as `3 * 4 = 12`. Any other formula is returned unchanged."""
    calculation = re.fullmatch(r"(?:(?!, )[^a-zA-Z])*= ?(-?[\d.,]+)", formula)
    return calculation[1] if calculation else formula


def groups(text: str, spans: list[tuple[int, int, str]]) -> list[list[str]]:
    """Groups the contents of spans `(start, end, content)`. Adjacent spans are grouped if the text lists them or hedges."""
    result = [[content] for _, _, content in spans[:1]]
    for (previous, end, _), (start, _, content) in pairwise(spans):
        gap = text[end:start]
        is_marked = text.startswith(("\\boxed", "\\fbox", "<answer>"), start)
        is_step = not is_marked and ("." in gap or ("\n" in gap and "=" in text[previous:end]))
        is_list = not is_step and not re.search(WORD, re.sub(r"\band\b", "", gap))
        is_hedge = re.search(HEDGE, gap) and not re.search(r"(?i)\b(?:no|wait|actually)\b", gap)
        if len(gap) <= 40 and (is_list or is_hedge):
            result[-1].append(content)
        else:
            result.append([content])
    return result


def one_formula(text: str) -> str:
    """Normalizes the text, and joins `$…$` formulas on separate lines into a list."""
    return normalized(re.sub(r"(?<=[^$\s,;])\$ *\n\s*\$(?!\$)", ", ", text))


def normalized(text: str) -> str:
    for pattern, replacement in NOTATION:
        text = re.sub(pattern, replacement, text)
    return text.strip().rstrip(". ")


def spelling(text: str) -> str:
    """Normalizes prose for comparison: ignores case, whitespace, quotes and trailing punctuation."""
    return re.sub(r'[\s~"]|(?<=[a-z]{2})[.!,]', "", text.casefold()).rstrip(".")


def without_units(text: str) -> tuple[str, set[str]]:
    """Strips trailing units from a formula or from each item of a list. Also returns the `UNITS` that were found."""
    items = []
    units = set()
    for item in re.sub(r",? ?~?\b(?:and|or)\b", ",", text).split(","):
        is_constant = not re.search(r"(?<![a-zA-Z\\])[a-zA-Z]", re.sub(r"^.*=| [msghL]\b.*", "", item))
        letter = r"| [msghL]\b" if is_constant else ""
        start = rf"(?: ~[a-zA-Z]| {WORD}| ?(?<![a-zA-Z]){ABBREVIATION}{letter})"
        unit = re.search(rf"(?<=[\w)\]}}%!]){start}(?:[a-zA-Z ~/.'-]|\\cdot|\^\{{?-?\d\}}?)*$", item[:MAX_LENGTH])

        amount = item[: unit.start()] if unit else item
        is_unit = unit and len(item) <= MAX_LENGTH and re.search(r"[\d\\π]", amount) and not re.search(WORD, amount)
        if is_unit and not re.search(NO_UNIT, item):
            units |= {known for known in UNITS.split() if re.search(rf"(?i)\b(?:{known})\b", item[len(amount) :])}
            units |= {power for power in POWERS if re.search(power, item[len(amount) :])}
            item = amount
        items.append(item)
    return ",".join(items), units


def same(gold: str, candidate: str) -> bool:
    if spelling(gold) == spelling(candidate) and re.findall(r"\d+", gold) == re.findall(r"\d+", candidate):
        return True
    if len(candidate) > MAX_LENGTH:
        return False

    left, left_units = without_units(gold)
    right, right_units = without_units(candidate)
    if not (left_units <= right_units or right_units <= left_units):
        return False
    if ":" in left and re.search(r"(?i)(?<![a-z])[ap]\.?m\b", gold + " " + candidate):  # A time of day is not a ratio.
        return re.findall(r"[1-9]\d*", left) == re.findall(r"[1-9]\d*", right) and ":" in right

    if re.search(WORD, left):
        # Two sentences match if their words match and the formulas between the words are equivalent.
        gold_parts, candidate_parts = (re.split(f"({WORD})", text.replace("~", "")) for text in (left, right))
        return len(gold_parts) == len(candidate_parts) and all(
            spelling(a) == spelling(b) or (index % 2 == 0 and same_formula(a, b))
            for index, (a, b) in enumerate(zip(gold_parts, candidate_parts, strict=True))
        )
    if re.search(WORD, right) and sorted(spelling(left)) != sorted(spelling(right)):
        return False

    # An apparent unit may be a variable: `\frac12 m` also equals `\frac{m}{2}`.
    return same_formula(left, right) or ((left, right) != (gold, candidate) and same_formula(gold, candidate))


def same_formula(gold: str, candidate: str) -> bool:
    left = parsed(gold)
    right = parsed(candidate)
    # If the left-hand sides are equal, compare the right-hand sides: Math-Verify equates any two equations it cannot solve.
    if left and right and isinstance(left[0], Eq) and isinstance(right[0], Eq) and left[0].lhs == right[0].lhs:
        left[0] = left[0].rhs
        right[0] = right[0].rhs

    # Math-Verify rounds to decimal places, so small numbers need one extra place per leading zero.
    with suppress(TimeoutException):
        zeros = timeout(2)(leading_zeros)(left + right)
        extra = zeros if zeros >= 3 else 0
        return bool(verify(left, right, float_rounding=6 + extra, numeric_precision=15 + extra))
    return False


def parsed(formula: str) -> list[Any]:
    depth = max(accumulate((c in "{([") - (c in "})]") for c in formula), default=0)
    if depth > MAX_DEPTH:
        return []

    formula = re.sub(r"\s+", " ", formula.replace("~", " ")).strip()
    if re.fullmatch(r"-?[\d.]+(?: [\d.]+)+", formula):  # Math-Verify would add space-separated numbers.
        formula = formula.replace(" ", ", ")
    if not re.search(r"[(\[]|\\\{", formula):  # Thousands separators in `h = 8,000` would be parsed as a list.
        formula = re.sub(r"(?<![\d,.])\d{1,3}(?:,\d{3})+(?!,?\d)", lambda number: number[0].replace(",", ""), formula)

    # The mantissa of scientific notation is made exact, since no number of decimal places suits every exponent.
    mantissa = r"(?<![\d.])(\d+)\.(\d+)(?= ?\\(?:times|cdot) ?10\^)"
    formula = re.sub(mantissa, lambda m: rf"\frac{{{m[1]}{m[2]}}}{{1{'0' * len(m[2])}}}", formula)
    return list(parse(rf"\boxed{{{formula}}}", [LATEX], extraction_mode="first_match"))


def leading_zeros(expressions: list[Any]) -> int:
    """Counts the zeros after the decimal point of the smallest nonzero number in the expressions, up to 1000."""
    zeros = 0
    for expression in expressions:
        for node in preorder_traversal(list(expression.flat()) if isinstance(expression, MatrixBase) else expression):
            with suppress(Exception):  # SymPy raises many exception types when evaluation fails.
                if isinstance(node, Expr) and node.is_number and 0 < (size := abs(node.evalf(strict=True))) < 1:
                    zeros = max(zeros, int(min(-log(size, 10).evalf() - 1e-9, 1000)))
    return zeros
