"""API front ends, one package per protocol."""
