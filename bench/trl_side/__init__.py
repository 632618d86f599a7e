"""The processes that train with TRL, one module for each comparison."""
