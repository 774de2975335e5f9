"""What a member knows about each client: its share of the work, and its user's usage and limits."""
