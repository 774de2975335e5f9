"""DNS service discovery. Every member serves queries from its in-memory catalog."""
