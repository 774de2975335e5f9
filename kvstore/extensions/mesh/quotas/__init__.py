"""API keys, usage plans and quota accounting. Performs no I/O."""
