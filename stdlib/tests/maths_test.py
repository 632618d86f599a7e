"""Tests of `std.maths:equal`. Run with a Python that has math-verify: `python stdlib/tests/maths_test.py`."""

import runpy
import tracemalloc
import unittest
from collections.abc import Sequence
from pathlib import Path

equal = runpy.run_path(str(Path(__file__).parents[1] / "std/maths.py"))["equal"]

MATRIX = "\\begin{pmatrix} 1 & 2 \\\\\n3 & 4 \\end{pmatrix}"


def box(*formulas: str) -> list[str]:
    return [rf"\boxed{{{formula}}}" for formula in formulas]


def math_forms(n: int) -> list[tuple[str, str]]:
    """Answers in the forms of MATH, each with another spelling of the same value."""
    m = n + 1
    return [
        (f"{n}", f"{n}.0"),
        (f"-{n}.25", rf"-\frac{{{4 * n + 1}}}{{4}}"),
        (rf"\dfrac{{{n}}}{{{m}}}", f"{n}/{m}"),
        (rf"{n}\frac{{1}}{{2}}", f"{n}.5"),
        (rf"{n}\sqrt{{3}}", rf"\sqrt{{{3 * n * n}}}"),
        (rf"\frac{{{n}\pi}}{{13}}", rf"\frac{{{n}}}{{13}}\pi"),
        (rf"{n}0^\circ", f"{n}0°"),
        (rf"{n}\%", f"{n / 100}"),
        (rf"\${n}.50", f"{n}.5"),
        (rf"{n},\!080", f"{n}080"),
        (rf"{n}\text{{ cm}}^2", f"{n}"),
        (rf"\left( {n}, -{m} \right)", f"({n},-{m})"),
        (rf"(-\infty, {n}]", rf"\left(-\infty,{n}\right]"),
        (f"{n}, {m}, -1", f"-1, {m}, {n}"),
        (f"{n} - {m}i", f"-{m}i + {n}"),
        (f"x^2 + {n}x", f"x(x + {n})"),
        (f"y = {n}x + 3", f"y = 3 + {n}x"),
        (rf"{n} \pm \sqrt{{2}}", rf"{n} + \sqrt2, {n} - \sqrt2"),
        (rf"\begin{{pmatrix}} {n} \\ -1 \end{{pmatrix}}", rf"\begin{{bmatrix}}{n}\\-1\end{{bmatrix}}"),
        (rf"{n}.5 \times 10^{{-12}}", f"{n}.5e-12"),
    ]


class Equal(unittest.TestCase):
    def check(self, answer: str | float, right: Sequence[str] = (), wrong: Sequence[str | None] = ()) -> None:
        for response in [*right, *wrong]:
            with self.subTest(answer=answer, response=response and response[:200]):
                self.assertIs(equal(response, answer), response in right)

    def test_ordinary_responses_are_read(self) -> None:
        halves = ["0.5", r"50\%", r"So it is $\frac{2}{4}$.", r"\boxed{1/2}", "The answer is 0.5.", r"\frac12"]
        self.check(r"\frac12", halves, ["12", r"\frac13", "no idea", "", None])
        self.check(r"\frac13", ["0.333333"], ["0.33"])
        self.check("12", ["The answer is 12.", "She has 3 * 4 = 12 apples.", "It costs $12.", "It is **12**."])
        self.check("12", ["The answer is 12, since 3 and 4 are the sides.", "3 + 3 = 6\n6 * 2 = 12", r"$\boxed 12$"])
        self.check("12", wrong=["It is not 12.", "It is -12.", "It is 12.5.", r"The answer is 12\sqrt{2}."])
        self.check("1250", ["They pay $1,250 in all.", r"\boxed{1\,250}", r"\fbox{1{,}250}"])
        self.check("8000", ["So we get h = 8,000", "He has 10,000 – 2,000 = $8,000 left.", "He sells 8,000 DVDs."])
        self.check("50", ["He earns $20 + $30 = $50 a day."])
        self.check("1.5", ["Answer: 1 1/2"])
        self.check("x+y", ["The sum is $y + x$."])

    def test_worked_solutions_are_answers(self) -> None:
        self.check("48/2 = <<48/2=24>>24 clips.\n#### 72", ["72", "24 + 48\n#### 72"], ["24", "72 less 2\n#### 70"])
        self.check("Add 2 and 3:\n$2 + 3 = \\boxed{5}$, for all 7 cases.", box("5"), box("7"))
        self.check("#### Step 1\nIt is $\\boxed{5}$.\n#### Check\nIt is below 7.", box("5"), box("7"))
        self.check("Add 2 and 3.\nThe answer is: 5", box("5"), box("3"))

    def test_answers_may_be_numbers(self) -> None:
        self.check(0, box("0"), box("1"))
        self.check(72.0, box("72"), box("7"))
        self.check(1e-07, box("10^{-7}"), box("0"))
        self.check(1e22, box("10^{22}"), box("10^{21}"))

    def test_empty_answers_raise(self) -> None:
        for answer in ["", " \n", "work\n#### ", r"\boxed{}", "$$"]:
            with self.subTest(answer=answer), self.assertRaises(ValueError):
                equal("1", answer)

    def test_answers_are_read_whole(self) -> None:
        self.check(r"\$7.50", box("7.50", r"\$7.5"), box("7"))
        self.check(r"\$32,\!348", box("32348"), box("348"))
        self.check(r"\$6", box("6"))
        self.check(r"\$18.90", box("18.9"))
        self.check("27 and 64", box("27, 64", r"64 \text{ and } 27"), box("64", "27"))
        self.check("$x=1$ or $x=2$", [*box("1, 2", "x=2, x=1"), "So $x=1$ or $x=2$."], box("2", "x=1"))
        self.check("x^2 + 3abc + xyz", box("x^2 + 3abc + xyz", "xyz + x^2 + 3abc"), box("3"))
        self.check(MATRIX, [MATRIX, *box(MATRIX, r"\begin{bmatrix}1&2\\3&4\end{bmatrix}")], box("4"))
        self.check("$y=1$\n$z=2$", box("y=1, z=2", "$y=1$\n$z=2$"), box("2"))
        self.check(r"25\%", box("25", "0.25", r"25 \text{ percent}"), box("2.5"))

    def test_units_are_optional_and_must_agree(self) -> None:
        self.check(r"2\sqrt{5} meters", box(r"2\sqrt{5}", r"\sqrt{20}\text{ m}"), box("2"))
        self.check(r"2\sqrt{3} \text{ square units}", box(r"2\sqrt3"), box("2"))
        self.check("$5$ ft", box("5", r"5 \text{ feet}", "5ft"), box("6", r"5 \text{ cm}"))
        self.check(r"$9.8 \mathrm{~m} / \mathrm{s}^{2}$", box("9.8", "9.8 m/s^2"))
        self.check("3 cm, 4 cm", box("3, 4"), box("3"))
        self.check("25", box(r"25^\circ C", r"25^\circ\text{C}"))
        self.check(r"\text{4:30 p.m.}", box(r"4:30 \text{ p.m.}"), box(r"4:30 \text{ a.m.}"))
        self.check("5 million", box("5,000,000"), box("5"))

    def test_scales_directions_and_powers_are_not_dropped(self) -> None:
        for response, answer, is_right in [
            (r"5 \text{ hundred}", "5", False),
            (r"5 \text{ hundred}", "500", True),
            ("24", r"2 \text{ dozen}", True),
            (r"2 \text{ trillion}", r"2 \times 10^{12}", True),
            (r"10\% \text{ decrease}", r"10\% \text{ increase}", False),
            (r"5 \text{ cm}^2", r"5 \text{ cm}^3", False),
            (r"5 \text{ square cm}", r"5 \text{ cm}^2", True),
            (r"\frac{1}{2} \text{ Million}", "1/2", False),
            (r"3 \text{ eighths}", "3", False),
            (r"2:15 \text{ p.m.}", r"4:30\text{ p.m.}", False),
            ("4:30", r"4:30\text{ p.m.}", True),
            (r"30^\circ F", r"30^\circ C", False),
            ("5 mph", "5 kph", False),
            ("2 + 3", r"2+3\mathrm{j}", False),
            (r"0.1\overline{6}", r"\frac16", True),
        ]:
            self.assertEqual(equal(rf"\boxed{{{response}}}", answer), is_right, response)
        self.assertRaises(ValueError, equal, "None", None)

    def test_operators_in_words_and_retractions_count(self) -> None:
        for said, right, wrong in [
            ("negative 5.", "-5", "5"),
            ("the square root of 5.", r"\sqrt5", "5"),
            ("3 out of 4.", "3/4", "3"),
            ("2 times pi", r"2\pi", "2"),
            ("less than 5.", "x < 5", "5"),
            ("5. Wait, no. It is 7.", "7", "5"),
        ]:
            self.assertEqual([equal(f"The answer is {said}", answer) for answer in (right, wrong)], [True, False], said)

    def test_variables_are_no_units(self) -> None:
        self.check("2ab", box("2ba"), box("2"))
        self.check("$3 x+4 t$", box("4t+3x"), box("3x+4"))
        self.check("$12 m$", box("12m", "12 m"), box("12"))
        self.check(r"\frac12 m", box(r"\frac{m}{2}"))
        self.check(r"3\mathbf{i}+2\mathbf{j}", wrong=box("3"))

    def test_equations_that_cannot_be_solved_differ(self) -> None:
        first, second = (rf"y = c \begin{{pmatrix}} 1 \\ {n} \end{{pmatrix}} e^{{t}}" for n in (2, 3))
        self.check(first, box(first), box(second))

    def test_words_are_compared_as_words(self) -> None:
        fridays = [*box(r"\text{Friday}", "friday"), "Friday", "It is Friday.", "Answer: **Friday**"]
        self.check("Friday", fridays, ["It is not Friday.", "Monday or Friday", *box("Monday")])
        for word in ["Yes", "even", "diverges", "no solution", "The solution exists but is not unique."]:
            self.check(word, [word, *box(word, rf"\text{{{word}}}")], box("0", "odd"))
        for word, anagram in [("no", "on"), ("on", "no"), ("east", "seat"), (r"\text{Navin}", "Nivan")]:
            self.check(word, wrong=[anagram, *box(anagram, rf"\text{{{anagram}}}")])
        self.check("Yes", ["Yes, because 3 > 2."], ["No, because 3 > 2."])
        self.check("xy", box("yx"))
        self.check("abc", box("cab"))
        self.check(r"\text{(C)}", [*box("C", "(C)"), "The answer is (C).", "The graph is $C$."], box("B", "B, C"))
        self.check("concave up when $x>1/2$", box(r"\text{Concave up when } x > 0.5"), box("x>1/2"))

    def test_marks_are_read_in_order(self) -> None:
        self.check("42", ["<answer>42</answer>", r"\boxed{7} <answer> $42$ </answer> 9", "<answer>It is 42.</answer>"])
        self.check("42", [r"<answer>\boxed{42}</answer>", "\\boxed{42}\n#### 7", "Answer: 7\n#### 42"])
        self.check(
            "42", [r"\boxed{7}. No, it is \boxed{42}.", "#### Step 1\nIt is 42.", "Answer: 7\nAnswer: 42\nIn 3."]
        )
        self.check("42", ["**Final Answer:**\n$$\n42\n$$", "Answer: 42 apples"])
        self.check("42", wrong=[r"\boxed{42}, no, \boxed{4", "42 <answer></answer>", "We get 42.\nAnswer: none"])
        self.check("3", wrong=[r"Answer: 3\pi", r"<answer>3\pi</answer>", r"#### 3\pi"])
        self.check(r"3\pi", [r"Answer: 3\pi", r"<answer>3\pi</answer>", "Answer: 3 pi"])

    def test_listing_candidates_earns_nothing(self) -> None:
        lists = [
            *box("12, 15", "12 15", r"12 \text{ or } 15", r"12 \text{ or maybe } 15 \text{ cm}", r"12 \quad 15"),
            r"\boxed{12} \boxed{15}",
            r"\boxed{12}. \boxed{15}",
            r"$\boxed{12}$, or perhaps $\boxed{15}$",
            "<answer>12</answer><answer>15</answer>",
            "<answer>12 or 15</answer>",
            "Answer: 12 or 15",
            "#### 12, 15",
            "The answer is 12, but it could be 15.",
            "It is 12 apples or 15 apples.",
            "12\n15",
        ]
        for answer in ["12", "15", "27"]:
            self.check(answer, wrong=lists)
        self.check("12, 15", [r"$\boxed{12}$ and $\boxed{15}$", "The roots are 12 and 15."])
        self.check("0.5", [r"\boxed{\frac12} or \boxed{0.5}"])

    def test_small_numbers_are_compared_relatively(self) -> None:
        charges = box("1.6e-19", r"16 \cdot 10^{-20}", "0.00000000000000000016")
        self.check(r"1.6 \times 10^{-19}", charges, box(r"6.6 \times 10^{-34}", "1.7e-19", "0"))
        self.check("0.0000004", box("4e-7", r"\frac{1}{2500000}"), box("0.0000002", "0"))
        self.check("1e-5", box("0.00001", "10^{-5}"), box("0.0000104", "e-5"))
        self.check("0", wrong=box("0.0000001", "10^{-30}"))
        self.check("2^{-100}", box("4^{-50}"), box("2^{-101}"))
        self.check("(1, 0.0000004)", box("(1, 4e-7)"), box("(1, 0.0000002)"))
        self.check("x = 0.0000004", box("4e-7"), box("x = 0.0000002"))
        self.check(r"\frac{1}{30000}", box("0.0000333333"), box("0.000033"))
        self.check("6.02e23", box("602" + "0" * 21), box("6.03e23"))

    def test_huge_responses_need_little_memory(self) -> None:
        for piece in ["1 ", "9", "{", r"\boxed{", "<answer>", "$", "Answer: ", "#", "a", "\\begin{"]:
            filler = piece * (10_000_000 // len(piece))
            self.check("5", wrong=[filler])
        self.check("5", ["1 " * 5_000_000 + r"\boxed{5}"])
        self.check("5", wrong=box("{" * 100_000 + "6" + "}" * 100_000, "(" * 400 + "6" + ")" * 400))
        response = r"\boxed{5}" + " word" * 4_000_000
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        self.check("5", [response])
        self.assertLess(tracemalloc.get_traced_memory()[1], 2 * len(response))

    def test_forms_of_math_equal_themselves_and_not_their_neighbours(self) -> None:
        for n in range(2, 12):
            for (answer, respelled), (neighbour, _) in zip(math_forms(n), math_forms(n + 1), strict=True):
                self.check(answer, box(answer, respelled), box(neighbour))


if __name__ == "__main__":
    unittest.main()
