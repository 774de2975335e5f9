"""Says which fields documents have, which values are allowed, and what each field does.

There is one table for each kind of document. Reading, storing and
docs/reference/mesh-resources.md follow
from it. `types` reads documents by these tables, and `leaves` reads single values.
"""
