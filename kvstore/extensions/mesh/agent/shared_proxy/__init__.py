"""One Envoy shared by several mutually trusting workloads, each with its own identity."""
