"""The cost of long episodes of an agent: computed tokens, and the CPU time of the server."""
