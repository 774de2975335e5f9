"""Backups in etcd's format: a bbolt database file followed by its SHA-256.

- `pages`: the bbolt page format
- `writing`: writes records as pages in a single sequential pass
- `reading`: reads the buckets and records of a file
- `buckets`: etcd's bucket names and encodings
- `exporting`: converts a store to buckets
- `importing`: converts buckets to a store
- `exported`: streams a backup from a subprocess
- `etcd_log`: finds writes in etcd's WAL that its database lacks
- `etcd_effects`: determines which of those writes the database already reflects
- `unpacking`: extracts a backup from compressed files and archives

Snapshots sent between members use a different format that is faster to create and open.
"""
