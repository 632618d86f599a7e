"""The accuracy of the planner's forecasts, and the time of its search."""
