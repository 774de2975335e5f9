"""Tests of the service registry and DNS on real members."""
