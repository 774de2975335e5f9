"""Import hook that keeps the module paths and exported names of earlier versions working.

The aliases are listed in moved.txt. An old name resolves to the same object as the new one. A
second copy of a module would define its own classes, and `except` would miss their instances.

An application that imports only the client's current names does not read the file.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from importlib import import_module
from importlib.machinery import ExtensionFileLoader, ModuleSpec, PathFinder
from types import CodeType, ModuleType
from typing import Any

_CLIENT_PACKAGES = tuple(
    f"kvstore.{name}" for name in ("client", "integrations", "errors", "pb", "model", "base")
)
"""The packages of kvstore-client. Importing their modules does not read moved.txt."""


@cache
def _aliases() -> tuple[dict[str, str], dict[str, str]]:
    """Returns the current path of each moved module, and each module's unparsed renamed names."""
    with open(os.path.join(os.path.dirname(__file__), "moved.txt"), encoding="ascii") as file:
        sections = dict(each.split("]\n", 1) for each in file.read().split("\n[")[1:])
    return _pairs(sections.pop("modules")), sections


def __getattr__(name: str) -> dict[str, str]:
    """Provides the two tables as `MODULES` and `NAMES`."""
    if name not in ("MODULES", "NAMES"):
        raise AttributeError(name)
    return _aliases()[name == "NAMES"]


def _pairs(section: str) -> dict[str, str]:
    words = section.split()
    return dict(zip(words[::3], words[2::3], strict=True))


def _may_have_aliases(module: str) -> bool:
    """Only such a module gets a `__getattr__`, which slows down access to its other attributes."""
    is_unread = not _aliases.cache_info().currsize
    return (is_unread and module.startswith(_CLIENT_PACKAGES)) or module in _aliases()[1]


def current_name(module: str) -> str:
    """Returns the current path of a module, which is `module` itself unless it has moved."""
    package, dot, name = module.rpartition(".")
    module = current_name(package) + dot + name if package else name
    return _aliases()[0].get(module, module)


class AliasFinder:
    """Meta path finder for old module paths and for modules with renamed names.

    It must precede the standard finders, which would load a module a second time under the old
    name of its package. It does not inherit from `importlib.abc`, which takes 10 ms to import.
    """

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not name.startswith("kvstore."):
            return None
        package = name.rpartition(".")[0]
        is_in_old_package = getattr(sys.modules.get(package), "__name__", package) != package
        spec = None if is_in_old_package else PathFinder.find_spec(name, path, target)
        if spec is None or spec.loader is None:
            if (current := current_name(name)) != name:
                return _spec(name, _ModuleAlias(current)) if _exists(current) else None
            return _spec(name, _RemovedModule()) if _was_removed(name) else None
        if _may_have_aliases(name) or isinstance(spec.loader, ExtensionFileLoader):
            spec.loader = _LoaderWithAliases(spec.loader)  # type: ignore[assignment]
        return spec


def _was_removed(module: str) -> bool:
    """Tells a dissolved module from one that is not installed, as in kvstore-client."""
    homes = [target.rpartition(".")[0] for target in _pairs(_aliases()[1].get(module, "")).values()]
    return bool(homes) and all(homes) and _exists(homes[0])


def _spec(name: str, loader: Any) -> ModuleSpec:
    return ModuleSpec(name, loader, is_package=False)


def _exists(name: str) -> bool:
    from importlib.util import find_spec

    return name in sys.modules or find_spec(name) is not None


class _ModuleAlias:
    """Loader that registers a module under its old path."""

    def __init__(self, current: str) -> None:
        self._current = current

    def create_module(self, spec: ModuleSpec) -> None:
        """Imports the current module before other threads can see the placeholder."""
        import_module(self._current)

    def exec_module(self, module: ModuleType) -> None:
        current = import_module(self._current)
        # A thread that has already found the placeholder in `sys.modules` keeps using it.
        vars(module)["__getattr__"] = lambda name: getattr(current, name)
        sys.modules[module.__name__] = current

    def get_code(self, name: str) -> CodeType | None:
        """Returns the code that `python -m` runs."""
        from importlib.util import find_spec

        spec = find_spec(self._current)
        return spec.loader.get_code(spec.name) if spec and spec.loader else None  # type: ignore[attr-defined]


class _RemovedModule:
    """Loader for a module whose contents have moved to other modules."""

    def create_module(self, spec: ModuleSpec) -> None:
        """Uses the default module creation."""

    def exec_module(self, module: ModuleType) -> None:
        _add_aliases(module)


class _LoaderWithAliases:
    """Wraps a module's real loader, and adds the old names once the module has been executed."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        self._loader.exec_module(module)
        if _may_have_aliases(module.__name__):
            _add_aliases(module)
        if isinstance(self._loader, ExtensionFileLoader):
            # Compiled modules import each other directly, without consulting any finder.
            for name in _aliases()[1] if _aliases.cache_info().currsize else list(sys.modules):
                loaded = sys.modules.get(name) if name.startswith("kvstore.") else None
                if loaded is not None and "__getattr__" not in vars(loaded):
                    _add_aliases(loaded)


def _add_aliases(module: ModuleType) -> None:
    own_getattr = vars(module).get("__getattr__")

    def resolve(name: str) -> Any:
        if own_getattr is not None:
            with suppress(AttributeError):
                return own_getattr(name)
        # `from package import module` tries the attribute before it imports the module.
        spec = PathFinder.find_spec(name, vars(module).get("__path__", ()))
        is_current = name.startswith("__") or (spec and spec.loader)
        target = None if is_current else _pairs(_aliases()[1].get(module.__name__, "")).get(name)
        if target is None:
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
        home, _, new_name = target.rpartition(".")
        return getattr(import_module(home) if home else module, new_name)

    vars(module)["__getattr__"] = resolve


def identity(node: object) -> object:
    """Replaces a wrapper class that members no longer need."""
    return node


_add_aliases(sys.modules[__name__])
