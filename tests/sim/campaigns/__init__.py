"""Runs many seeds in parallel, and records the stages and the counters of nightly runs."""
