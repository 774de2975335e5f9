"""Real and fake Consul servers, HashiCorp's tools, and clients of Consul's API."""
