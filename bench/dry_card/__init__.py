"""What `bench/dry` runs. The card itself is in tests/dry, whose README describes both."""
