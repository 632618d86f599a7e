"""The command `prove`: its stages, the processes of their checks, and the report."""
