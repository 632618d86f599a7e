"""Modules for every process that runs the user's code."""
