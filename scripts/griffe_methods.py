"""Griffe extension that documents the client methods that are created by wrapper functions.

A definition such as `put = as_method(operations.put)` gets its signature and docstring at run time,
so static analysis would otherwise show it as an undocumented attribute.
"""

from __future__ import annotations

from collections.abc import Iterator

from griffe import (
    Attribute,
    Class,
    Docstring,
    ExprAttribute,
    ExprCall,
    ExprSubscript,
    Extension,
    Function,
    Module,
    Parameter,
    Parameters,
)


def classes_in(module: Module) -> Iterator[Class]:
    """Yields the classes that a module and its submodules define."""
    for member in module.members.values():
        if isinstance(member, Class):
            yield member
        elif isinstance(member, Module):
            yield from classes_in(member)


def wrapped_function(attribute: Attribute) -> Function | None:
    """Returns the function that the attribute wraps, or None for an ordinary attribute."""
    call = attribute.value
    if "class-attribute" not in attribute.labels or not isinstance(call, ExprCall):
        return None
    if not call.canonical_path.startswith("kvstore.client."):
        return None
    if len(call.arguments) != 1 or not isinstance(call.arguments[0], ExprAttribute):
        return None
    owner, _, name = call.arguments[0].canonical_path.rpartition(".")
    member = attribute.modules_collection[owner].all_members[name]
    target = member.final_target if member.is_alias else member
    return target if isinstance(target, Function) else None


def as_method(name: str, function: Function, owner: Class) -> Function:
    """Builds the method of `owner` that wraps `function`."""
    parameters = [each for each in function.parameters if each.name != "self"]
    returns = function.returns
    if isinstance(returns, ExprSubscript):
        returns = returns.slice  # The wrapper runs the operation and returns its result.
    method = Function(name, parameters=Parameters(Parameter("self"), *parameters), returns=returns)
    if function.docstring:
        method.docstring = Docstring(function.docstring.value, parent=method, parser="google")
    if ".aio." in owner.path:
        method.labels.add("async")
    return method


class WrappedMethods(Extension):
    """Replaces each wrapper attribute with the method that it creates."""

    def on_package(self, *, pkg: Module, **_: object) -> None:
        for owner in classes_in(pkg):
            for name, member in list(owner.members.items()):
                if isinstance(member, Attribute) and (function := wrapped_function(member)):
                    owner.set_member(name, as_method(name, function, owner))
