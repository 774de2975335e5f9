"""Client for remote datacenters: independent clusters queried on demand through the Consul HTTP
API."""
