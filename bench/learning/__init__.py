"""What programs learn: the curves and tables of docs/results."""
