"""Lazy imports and lazily built methods, which keep the client's import time short.

A method that wraps an operation takes its name, signature and docstring, with `self` added.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from importlib import import_module
from importlib.util import find_spec
from typing import Any, cast

from kvstore.client.transport.forks import no_fork

__all__ = (
    "LazyMethod",
    "LazyModule",
    "RECIPES",
    "copy_metadata",
    "wraps_lazily",
    "find",
    "load",
    "methods_of",
)

RECIPES = (
    "barrier",
    "counter",
    "double_barrier",
    "election",
    "lock",
    "locking_queue",
    "partitioner",
    "party",
    "queue",
    "read_lock",
    "semaphore",
    "tree_cache",
    "write_lock",
)
"""The methods of `Recipes` and `AsyncRecipes`."""


@no_fork()  # a child would wait forever for an import that another thread had begun
def find(package: str, name: str, *modules: str) -> Any:
    """Implements a package's `__getattr__`.

    Returns a public name from the first of `modules` that exports it, or a submodule.
    """
    package_module = sys.modules[package]
    if name in package_module.__all__:
        for each in modules:
            module = import_module(f"{package}.{each}")
            if name in module.__all__:
                setattr(package_module, name, getattr(module, name))
                return getattr(module, name)
    if not name.startswith("_") and find_spec(f"{package}.{name}") is not None:
        return import_module(f"{package}.{name}")
    raise AttributeError(
        f"module {package!r} has no attribute {name!r}", name=name, obj=package_module
    )


@no_fork()
def load(module: str, name: str) -> Any:
    """Imports `module` and returns its attribute `name`."""
    return getattr(import_module(module), name)


class LazyModule:
    """Stands in for a module, which is imported when one of its attributes is first used.

    Its package must be imported already, and must provide submodules through `find`.
    """

    def __init__(self, name: str) -> None:
        package, _, self._name = name.rpartition(".")
        # Unlike `sys.modules`, the package's attributes remain usable in finalizers.
        self._package = sys.modules[package]

    def __getattr__(self, attribute: str) -> Any:
        return getattr(getattr(self._package, self._name), attribute)


class LazyMethod:
    """A descriptor that builds a method on first access and replaces itself with it."""

    def __init__(self, make: Callable[[], Any]) -> None:
        self._make = make

    def __set_name__(self, owner: type, name: str) -> None:
        self._owner, self._name = owner, name

    def __get__(self, instance: object, owner: type) -> Any:
        method = self._make()
        setattr(self._owner, self._name, method)
        return method.__get__(instance, owner)


def methods_of(module: str, name: str, methods: tuple[str, ...]) -> type:
    """Returns a stand-in base class for the class `name` in `module`.

    The module is imported when one of `methods` is first accessed.
    """

    def lazy_method(method: str) -> LazyMethod:
        return LazyMethod(lambda: getattr(load(module, name), method))

    return type(name, (), {each: lazy_method(each) for each in methods})


def wraps_lazily[M: Callable[..., Any]](method: M, build: Callable[..., Any]) -> M:
    """Returns a lazy descriptor that gives `method` the metadata of `build` on first access."""

    def make() -> M:
        if not sys.is_finalizing():  # during shutdown, other modules may already be gone
            copy_metadata(method, build)
        return method

    return cast("M", LazyMethod(make))


def copy_metadata(method: Any, build: Callable[..., Any]) -> None:
    """Copies the name, signature and docstring of `build` to `method`, for `help` and editors."""
    signature = inspect.signature(build)
    self_parameter = inspect.Parameter("self", inspect.Parameter.POSITIONAL_OR_KEYWORD)
    parameters = [each for each in signature.parameters.values() if each.name != "self"]
    method.__signature__ = signature.replace(
        parameters=[self_parameter, *parameters],
        return_annotation=_unwrapped(signature.return_annotation),
    )
    method.__name__ = build.__name__
    method.__doc__ = build.__doc__


def _unwrapped(annotation: Any) -> Any:
    """Reduces the annotation strings `Unary[T]` and `Program[T]` to `T`."""
    return str(annotation).partition("[")[2].removesuffix("]")
