"""xDS resources specific to gateways. Performs no I/O."""
