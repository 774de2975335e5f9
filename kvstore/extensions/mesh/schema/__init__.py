"""Resource schemas: the fields, their valid values and their descriptions.

There is one table per resource kind. Parsing, storage and docs/reference/mesh-resources.md are
derived from it. `fields` interprets the tables, and `leaves` parses scalar values.
"""
