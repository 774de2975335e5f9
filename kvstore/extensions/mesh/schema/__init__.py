"""The building blocks with which the resources declare their fields.

Parsing, storage and docs/reference/mesh-resources.md are derived from these declarations. `fields`
describes how to write one, and `scalars` has the common value types.
"""
