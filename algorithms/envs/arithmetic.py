"""The calculator of calculator.rlhf and the verifier of countdown.rlhf. A model's text is parsed, and never executed."""

import ast
import operator
import re
from collections.abc import Callable
from fractions import Fraction

OPERATORS: dict[type[ast.operator], Callable[[Fraction, Fraction], Fraction]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
}
# The length limit also bounds the depth of the syntax tree and the size of the result.
EXPRESSION = re.compile(r"[0-9.+\-*/() ]{1,200}")
USAGE = "an expression has only numbers, + - * / and parentheses, and at most 200 characters"


def calculate(expression: str) -> str:
    """Evaluates an arithmetic expression.

    Args:
        expression: Numbers with + - * / and parentheses.
    """
    return f"{float(evaluate(expression)):.15g}"


def solves(equation: str | None, nums: list[int], target: int) -> bool:
    """Whether the equation uses each of `nums` exactly once and equals `target`. It may end in `= target`."""
    expression = (equation or "").strip().removesuffix(f"= {target}").removesuffix(f"={target}")
    if sorted(re.findall(r"[0-9.]+", expression)) != sorted(map(str, nums)):
        return False
    try:
        return evaluate(expression) == target
    except ValueError:
        return False


def evaluate(expression: str) -> Fraction:
    """Returns the exact value, or raises `ValueError` with a message for the model."""
    expression = " ".join(expression.split())
    if not EXPRESSION.fullmatch(expression):
        raise ValueError(USAGE)
    try:
        return value(ast.parse(expression, mode="eval").body)
    except SyntaxError:
        raise ValueError("the expression is malformed") from None
    except ZeroDivisionError:
        raise ValueError("division by zero") from None


def value(node: ast.expr) -> Fraction:
    match node:
        case ast.Constant(int() | float() as number):
            return Fraction(str(number))
        case ast.UnaryOp(ast.USub(), operand):
            return -value(operand)
        case ast.BinOp(left, op, right) if type(op) in OPERATORS:
            return OPERATORS[type(op)](value(left), value(right))
    raise ValueError(USAGE)
