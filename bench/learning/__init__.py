"""The learning curves and result tables of docs/results."""
