"""An alias of `tests/unit/store/member`, for external scripts that import its helpers."""

from tests.unit.store import node

__path__ = node.__path__
