"""Fuzz targets for converting Curator's JSON and Dubbo's URLs to instances and back."""

from __future__ import annotations

from kvstore.extensions.zookeeper.model import curator_names, from_curator, from_dubbo, to_curator
from kvstore.model.instances import Instance, ValidationError, decode, encode
from kvstore.model.names import check_instance_id, check_label
from tests.fuzz.registry import Target, stateless
from tests.support.zookeeper.discovery_nodes import DUBBO_APPLICATION, SPRING, dubbo_url

__all__ = ("TARGETS",)


def _round_trip(instance: Instance) -> None:
    check_label(instance.service, "service")
    check_instance_id(instance.id)
    stored = decode(encode(instance), instance.name)
    again = from_curator(*curator_names(stored), to_curator(stored))
    assert (again.name, again.address) == (stored.name, stored.address)
    assert set(again.ports.values()) == set(stored.ports.values())


_WORDS = (b"null", b"true", b"-1", b"70000", b"[", b"{", b"\\ud800", b"NaN", b"%", b"%5B", b"%40")

TARGETS = (
    Target(
        "curator instance",
        stateless(lambda data: _round_trip(from_curator("Pay", "a b", data))),
        (ValidationError,),
        lambda: [SPRING, DUBBO_APPLICATION],
        _WORDS,
    ),
    Target(
        "dubbo provider",
        stateless(lambda data: _round_trip(from_dubbo("shop.Pay", data.decode(errors="replace")))),
        (ValidationError,),
        lambda: [dubbo_url().encode(), dubbo_url("[fd00::1]:1").encode()],
        _WORDS,
    ),
)
