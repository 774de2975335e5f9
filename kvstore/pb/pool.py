"""The descriptor pool and message builder of our generated modules.

The pool is separate from protobuf's default one. With the C extension (upb), this module creates
the same objects as protobuf's `descriptor_pool` and `builder`. It avoids importing those, because
they load the whole pure Python implementation, which takes longer than a CLI command's request.
"""

from __future__ import annotations

from typing import Any

from google.protobuf.internal import api_implementation
from google.protobuf.internal.enum_type_wrapper import EnumTypeWrapper
from google.protobuf.message import Message

PURE_PYTHON = api_implementation.Type() == "python"
_UPB: Any = (
    getattr(api_implementation, "_c_module", None) if api_implementation.Type() == "upb" else None
)

if _UPB is not None:
    _POOL = _UPB.DescriptorPool()
else:
    from google.protobuf.descriptor_pool import DescriptorPool

    _POOL = DescriptorPool()


def Default() -> Any:  # noqa: N802 - generated code calls it by protobuf's name
    """Stands in for `descriptor_pool.Default()` in generated code."""
    return _POOL


def build(file: Any, module_name: str, module: dict[str, Any]) -> None:
    """Adds the enums and message classes of a file descriptor to a generated module."""
    if _UPB is None:
        from google.protobuf.internal import builder

        builder.BuildMessageAndEnumDescriptors(file, module)
        builder.BuildTopDescriptorsAndMessages(file, module_name, module)
        return
    for name, enum in file.enum_types_by_name.items():
        module[name] = EnumTypeWrapper(enum)
        module.update((value.name, value.number) for value in enum.values)
    for name, message in file.message_types_by_name.items():
        module[name] = _build_class(message, module_name, name)


def _build_class(message: Any, module_name: str, qualified_name: str) -> Any:
    members = {
        name: _build_class(nested, module_name, f"{qualified_name}.{name}")
        for name, nested in message.nested_types_by_name.items()
    }
    members.update(DESCRIPTOR=message, __module__=module_name, __qualname__=qualified_name)
    return _UPB.MessageMeta(message.name, (Message,), members)


def message_class(message: Any) -> Any:
    """Returns the class for a message descriptor."""
    built = getattr(message, "_concrete_class", None)
    if built is not None:
        return built
    from google.protobuf.message_factory import GetMessageClass

    return GetMessageClass(message)
