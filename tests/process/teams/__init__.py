"""Several teams on one cluster."""
