"""Backups in etcd's format: the file of its storage engine, bbolt, with a SHA-256 behind it.

    pages       the parts of such a file
    writing     records → pages, in one go from the first to the last
    reading     a file → its buckets and their records
    buckets     how etcd names and encodes what it stores
    exporting   a store of ours → buckets
    importing   buckets → a store of ours
    exported    the file as a stream, made by a process of its own
    etcd_log    what etcd's log has that its file lacks
    unpacking   compressed files and archives → the backup in them
    etcd_effects  which requests in that log the file already reflects

Snapshots between members have another format, which is quicker to make and to open.
"""
