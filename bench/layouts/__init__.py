"""What a layout per call gains, and what reallocation moves."""
