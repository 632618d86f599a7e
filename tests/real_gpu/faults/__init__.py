"""Faults that users of other trainers have met on real GPUs, each tried on rlhf."""
