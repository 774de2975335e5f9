"""What checks a run besides `invariants`, such as the oracle, and the tests of all checks."""
