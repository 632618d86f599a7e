"""The machine code of a GPU kernel, and training steps on a real GPU."""
