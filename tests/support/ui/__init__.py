"""A browser and sample data for the web UI."""
