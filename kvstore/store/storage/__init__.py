"""On-disk storage: the write-ahead log (WAL), snapshot files and the ordered key-value store."""
