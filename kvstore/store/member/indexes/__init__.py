"""Keeps derived indexes current. Start reading at `indexer`."""
