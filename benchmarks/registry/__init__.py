"""Benchmarks of the service registry on a local three-member cluster."""
