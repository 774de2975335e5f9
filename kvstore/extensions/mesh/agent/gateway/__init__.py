"""The API gateway: an edge Envoy configured by the cluster, and its supervising agent."""
