"""The supervisor of an environment, its episode workers, and the API server for agents."""
