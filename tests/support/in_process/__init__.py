"""Members and front ends that run in the test's own process."""
