"""The health, version and metrics endpoints, and infrastructure shared by the HTTP APIs."""
