"""An alias of `tests/unit/store/node`, for external scripts that import its helpers."""

from tests.unit.store import node

__path__ = node.__path__
