"""The benchmarks, with a folder for each kind of measurement. README.md has the map."""
