"""An alias of `tests/unit/store/member`, for external scripts that import its helpers."""

from tests.unit.store import member

__path__ = member.__path__
