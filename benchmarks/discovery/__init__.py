"""Compares service discovery with Consul and CoreDNS, using wrk and dnsperf."""
