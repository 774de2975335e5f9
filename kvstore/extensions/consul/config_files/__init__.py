"""Support for Consul's service definition files in `kvstore agent run --consul-config`."""
