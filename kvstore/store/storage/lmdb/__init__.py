"""The ordered store on LMDB: transactions, long keys, checksums and verification of its file."""
