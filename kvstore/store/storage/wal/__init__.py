"""The write-ahead log (WAL). Start with `log`, its interface, and `format`, its bytes on disk."""
