"""Injects faults into real clusters, and records the load that runs meanwhile."""
