"""Tests of the agents and importers with real processes."""
