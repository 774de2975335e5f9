"""Data model of the service registry: names, instances and health checks."""
