def remark(t, answer):
    return f"Not {len(t)} letters: é{answer}."


def line(before, step):
    return len(step) / (1 + len(before))
