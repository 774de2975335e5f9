"""The client's connections: endpoints, TLS, and their safety when the process forks."""
