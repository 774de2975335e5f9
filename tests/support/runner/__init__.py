"""The parallel test runner and its pytest plugins."""
