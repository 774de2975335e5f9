"""Checkers for recorded histories: two for linearizability and nine for watch guarantees."""
