"""Listeners, sockets, host name lookups and TLS contexts."""
