"""The machine code of a GPU kernel, and the baseline in transformers of `bench/gpu.sh`."""
