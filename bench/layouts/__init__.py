"""Benchmarks of per-call layouts and of reallocation."""
