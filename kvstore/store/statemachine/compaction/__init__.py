"""Deletes the versions that a compaction made unreadable, and skips deleted keys until then."""
