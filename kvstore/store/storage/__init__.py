"""On-disk storage: the write-ahead log (WAL), snapshot files and the ordered key-value store.

This is the lowest layer that imports `raft`, so it checks that `raft` is kvstore's own. An
unrelated distribution has the same top-level name, and pip lets it overwrite some of the files.
"""

try:
    from raft import _PART_OF_KVSTORE  # noqa: F401
except Exception as error:  # another package can raise anything while it is imported
    raise ImportError(
        "cannot load kvstore's `raft` package: it was overwritten, hidden or deleted, usually by"
        " the unrelated PyPI package `raft`. Run `pip uninstall raft`, and then reinstall kvstore"
        " with `pip install --force-reinstall --no-deps WHEEL_OR_CHECKOUT`. Keep the two in"
        f" separate environments.\n  {type(error).__name__}: {error}",
        name="raft",
    ) from error
