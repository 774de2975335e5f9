"""The release check, which runs every other check."""
