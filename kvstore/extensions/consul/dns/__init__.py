"""The DNS names that need Consul's prepared queries or other datacenters."""
