"""The delay between a deadline and its event, for leases and instances, and in etcd."""
