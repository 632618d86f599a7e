"""The cost and the load balance of running on several ranks."""
