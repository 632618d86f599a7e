"""Tests of the calculator and of Countdown's verifier: `python stdlib/tests/arithmetic_test.py`."""

import runpy
import unittest
from pathlib import Path

MODULE = runpy.run_path(str(Path(__file__).parents[2] / "algorithms/envs/arithmetic.py"))
calculate, solves = MODULE["calculate"], MODULE["solves"]


class Calculator(unittest.TestCase):
    def test_results_are_exact_and_plain(self) -> None:
        cases = {"2 + 3 * 4": "14", " (2+3)*4 ": "20", "0.1 + 0.2": "0.3", "7 / -2": "-3.5", "1234 * 5678": "7006652"}
        self.assertEqual({expression: calculate(expression) for expression in cases}, cases)

    def test_anything_but_arithmetic_is_an_error_for_the_model(self) -> None:
        for expression in [
            "",
            "x + 1",
            "abs(1)",
            "9 ** 9 ** 9",
            "7 // 2",
            "1 / 0",
            "2 (3)",
            "1 +",
            "...",
            "()",
            "9" * 201,
        ]:
            with self.subTest(expression), self.assertRaises(ValueError):
                calculate(expression)

    def test_the_deepest_expressions_fit_the_stack(self) -> None:
        self.assertEqual([calculate("-" * 199 + "1"), calculate("(" * 99 + "1" + ")" * 99)], ["-1", "1"])


class Countdown(unittest.TestCase):
    def test_right_equations_are_accepted(self) -> None:
        for equation in ["8 / (3 - 8 / 3)", " 8/(3-8/3) = 24 ", "8/(3-8/3)=24", "8 /\n(3 - 8 / 3)"]:
            self.assertTrue(solves(equation, [3, 3, 8, 8], 24), equation)

    def test_wrong_equations_are_rejected(self) -> None:
        wrong_value = ["2 + 3 + 4", "2 + 3 + 4 = 24", "2 * 3 * 4 = 25", "2 3 4", "4 / (2 3)"]
        wrong_numbers = ["", "24", "6 * 4", "2 * 3 * 4 * 1", "2 * 2 * 2 * 3", "2.0 * 3 * 4", "4 * 3 * 2e0"]
        for equation in [None, *wrong_value, *wrong_numbers]:
            self.assertFalse(solves(equation, [2, 3, 4], 24), equation)

    def test_other_operators_are_rejected(self) -> None:
        self.assertFalse(solves("2 ** 3 * 3", [2, 3, 3], 24))
        self.assertFalse(solves("49 // 2 * 1", [49, 2, 1], 24))
        self.assertFalse(solves("24 / (3 - 3)", [24, 3, 3], 24))


if __name__ == "__main__":
    unittest.main()
