"""The server process: flags, configuration, listeners and logging, and local test clusters."""
