"""A member's maintenance: compaction, defragmentation, cleanup and corruption checks."""
