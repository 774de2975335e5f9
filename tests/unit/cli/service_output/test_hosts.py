"""Tests for `service drain --host`."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvstore.cli.service_output import hosts
from kvstore.client import KvError, PermissionDeniedError
from kvstore.client.registry import (
    AckSummary,
    DrainResult,
    Instance,
    RegistryHeader,
    Status,
)
from kvstore.errors import Code


def instance(namespace: str, service: str, address: str) -> Instance:
    return Instance(
        namespace=namespace, service=service, id="1", address=address, ports={"main": 1}
    )


ALL = [
    instance("shop", "cart", "WEB-1.example"),
    instance("default", "payment", "10.0.0.7"),
    instance("default", "other", "10.0.0.70"),
    instance("bank", "six", "fd00::7"),
]


class Registry:
    """A fake registry in which only some namespaces are readable."""

    def __init__(self, *readable: str) -> None:
        self.readable = readable
        self.drained: list[str] = []

    @contextmanager
    def watch(self, *, namespace: str, **_: Any) -> Iterator[Any]:
        if namespace not in self.readable:
            raise PermissionDeniedError("no")
        found = [each for each in ALL if namespace in ("*", each.namespace)]
        yield SimpleNamespace(get=lambda: SimpleNamespace(snapshot=found, is_filtered=False))

    def drain(self, service: str, id: str, *, namespace: str, **_: Any) -> DrainResult:
        if service == "cart":
            raise PermissionDeniedError("not yours")
        if service == "other":
            raise KvError("gone", code=Code.NOT_FOUND)
        self.drained.append(service)
        found = instance(namespace, service, "h")
        acks = AckSummary(complete=True, acknowledged=2, cannot_acknowledge={"dns": 1})
        return DrainResult(RegistryHeader(), (found,), acks)


def client(*readable: str) -> Any:
    return cast("Any", SimpleNamespace(registry=Registry(*readable)))


def test_out_of_service_instances_are_skipped() -> None:
    plain, drained, out = [
        replace(ALL[0], override=each) for each in (None, Status.DRAINING, Status.OUT_OF_SERVICE)
    ]
    assert hosts.drain_targets([plain, drained, out], undo=False) == [plain, drained]
    assert hosts.drain_targets([plain, drained, out], undo=True) == [drained]


def test_host_is_resolved_to_all_its_names(monkeypatch: pytest.MonkeyPatch) -> None:
    def unknown(*_: Any) -> Any:
        raise socket.gaierror("unknown")

    monkeypatch.setattr(socket, "gethostbyaddr", lambda _: ("web-1.example", ["Web-1"], []))
    addresses = [(0, 0, 0, "", ("10.0.0.7", 0)), (0, 0, 0, "", ("FD00::7", 0, 0, 0))]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: addresses)
    assert hosts.resolve_names(" 10.0.0.7 ") == ("10.0.0.7", "web-1.example", "web-1")
    assert hosts.resolve_names("Web-1.example.") == ("web-1.example", "10.0.0.7", "fd00::7")
    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    monkeypatch.setattr(socket, "gethostbyaddr", unknown)
    assert hosts.resolve_names("[FD00:0::7]") == ("fd00::7",)
    assert hosts.resolve_names("unknown") == ("unknown",)


def test_instances_are_found_in_readable_namespaces() -> None:
    names = ("10.0.0.7", "web-1.example", "fd00::7")

    def found(*readable: str, namespace: str | None = None) -> list[str]:
        there, _ = hosts.instances_at(client(*readable), names, namespace)
        return [each.service for each in there]

    assert found("*") == ["six", "payment", "cart"]
    assert found("shop", namespace="shop") == ["cart"]
    with pytest.raises(PermissionDeniedError):
        found("shop", namespace="bank")


def test_failures_are_reported_and_other_instances_drained() -> None:
    done, failed = hosts.drain_all(client(), ALL, reason="", wait=1, undo=False)
    assert [str(each.name) for each, _ in failed] == ["shop/cart/1"]
    result = hosts.merge_results([*done, done[0]])
    assert [each.service for each in result.instances] == ["payment", "six", "payment"]
    assert result.acknowledged is not None
    assert result.acknowledged.complete
    # Two subscribers of payment and two of six.
    assert result.acknowledged.acknowledged == 4
    assert result.acknowledged.cannot_acknowledge == {"dns": 1}
