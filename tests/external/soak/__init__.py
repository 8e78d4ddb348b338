"""Runs three real nodes for hours with a constant amount of live data, and fails if their use of any resource keeps growing."""
