"""The table of everyday jobs that `bench/run --everyday` prints."""
