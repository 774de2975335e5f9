"""Benchmarks. Each prints the results that the documentation quotes."""
