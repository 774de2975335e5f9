"""Backups in etcd's format: a bbolt database file followed by its SHA-256.

- `bbolt_format`: the bbolt page format
- `bbolt_pages`: encodes leaves and branches
- `bbolt_writer`: writes records as pages in a single sequential pass
- `bbolt_reader`: reads the buckets and records of a file
- `buckets`: etcd's bucket names and encodings
- `exporting`: converts a store to buckets
- `importing`: converts buckets to a store
- `export_process`: streams a backup from a subprocess
- `etcd_log`: finds writes in etcd's WAL that its database lacks
- `etcd_effects`: determines which of those writes the database already reflects
- `unpacking`: extracts a backup from compressed files and archives

Snapshots sent between members use a different format that is faster to create and open.
"""
