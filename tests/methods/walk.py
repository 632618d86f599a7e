class Walk:
    """A walk on a line, which ends at 2."""

    def reset(self):
        self.at = 0

    def step(self, text):
        self.at += 1 if len(text) % 2 else -1
        return f"At {self.at}.", float(self.at == 2), self.at == 2
