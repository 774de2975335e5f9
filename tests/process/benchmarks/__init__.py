"""Short runs of the benchmarks against real servers."""
