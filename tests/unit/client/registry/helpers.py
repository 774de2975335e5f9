"""Helpers for the registry client's tests."""

from __future__ import annotations

from typing import Any

from kvstore.client.registry import Instance, convert
from kvstore.pb import registry_pb2 as pb
from tests.support.client.fake_registry import FakeRegistry

__all__ = ("put",)


def put(fake: FakeRegistry, id: str, status: int = pb.UP, **fields: Any) -> None:
    """Adds or updates an instance of `payment`."""
    made = Instance(service="payment", id=id, address="h", ports={"p": 1}, **fields)
    message = convert.instance_to_pb(made)
    message.status = message.reported = status
    fake.put(message, "registered")
