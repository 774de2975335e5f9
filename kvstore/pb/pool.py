"""The descriptor pool of our generated modules, which is separate from protobuf's default one."""

from __future__ import annotations

from typing import Any

from google.protobuf.descriptor_pool import DescriptorPool

_POOL = DescriptorPool()


def Default() -> Any:  # noqa: N802 - generated code calls it by protobuf's name
    """Stands in for `descriptor_pool.Default()` in generated code."""
    return _POOL
