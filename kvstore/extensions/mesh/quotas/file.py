"""Parses declarative files of plans and clients, which can be kept in version control.

plans:
  gold: {per_minute: 1000, services: [payment, order]}
  silver: {per_hour: 100, quotas: {payment: {per_minute: 2}}}
  own: {unlimited: true}
clients:
  alice:
    plan: gold
    keys:
    - sha256: 86da…          # the key's digest, so that the file contains no secret
    - file: /etc/keys/alice  # or a path on the host that applies the file
    - env: ALICE_KEY
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from hashlib import sha256
from typing import Final

from kvstore.base.parsing.strict_yaml import Fields, SourceNode, parse_yaml_stream
from kvstore.extensions.mesh.quotas.names import read_api_key, read_client_name, read_plan_name
from kvstore.extensions.mesh.quotas.records import UNITS
from kvstore.pb import gateway_pb2 as pb

KeyReader = Callable[[str, str], str]
"""Resolves a source (`file` or `env`) and a name to an API key. Raises `ValueError`."""
_NOTHING: Final[dict[str, SourceNode]] = {}
_NO_NAMES: Final[tuple[str, ...]] = ()
_DIGEST: Final = re.compile(r"[0-9a-fA-F]{64}")


def read_callers(content: bytes, source: str, read_key: KeyReader) -> pb.ApplyRequest:
    """Parses the plans and clients in one file. Raises `DocumentError`."""
    found = pb.ApplyRequest()
    for resource in parse_yaml_stream(content, source):
        fields = Fields(resource)
        for name, node in fields.take("plans", SourceNode.pairs, _NOTHING).items():
            found.plans.append(node.read(partial(_plan, name)))
        for name, node in fields.take("clients", SourceNode.pairs, _NOTHING).items():
            found.clients.append(node.read(partial(_client, name, read_key)))
        fields.finish()
    return found


def _plan(name: str, node: SourceNode) -> pb.Plan:
    fields = Fields(node)
    calls = _calls_by_unit(fields)
    is_unlimited = fields.take("unlimited", SourceNode.flag, False)
    services = fields.take("services", SourceNode.strings, _NO_NAMES)
    quotas = [_quota(*each) for each in fields.take("quotas", SourceNode.pairs, _NOTHING).items()]
    fields.finish()
    if any(calls.values()) == is_unlimited:
        raise fields.error(
            f"a plan requires either a limit ({', '.join(calls)}) or `unlimited: true`"
        )
    return pb.Plan(name=read_plan_name(name), services=services, quotas=quotas, **calls)


def _calls_by_unit(fields: Fields) -> dict[str, int]:
    return {f"per_{unit}": fields.take(f"per_{unit}", _calls, 0) for unit in UNITS}


def _quota(service: str, node: SourceNode) -> pb.ServiceQuota:
    fields = Fields(node)
    calls = _calls_by_unit(fields)
    fields.finish()
    if not any(calls.values()):
        raise fields.error(f"a quota requires a limit: {', '.join(calls)}")
    return pb.ServiceQuota(service=service, **calls)


def _calls(node: SourceNode) -> int:
    count = node.number()
    if count < 1:
        raise node.error("a limit must be at least 1")
    return count


def _client(name: str, read_key: KeyReader, node: SourceNode) -> pb.DesiredClient:
    fields = Fields(node)
    plan = fields.take("plan", lambda it: read_plan_name(it.text()))
    keys: list[bytes] = []
    if "keys" in fields:
        keys = fields.take("keys", lambda it: [_digest(each, read_key) for each in it.items()])
        if not keys:
            raise fields.error(
                "`keys` must not be empty; omit it to keep the current keys, or revoke them with "
                f"`kvstore gateway key revoke {name:.64}`"
            )
    fields.finish()
    return pb.DesiredClient(name=read_client_name(name), plan=plan, sha256=keys)


def _digest(node: SourceNode, read_key: KeyReader) -> bytes:
    found = list(node.pairs().items())
    if len(found) != 1 or found[0][0] not in ("sha256", "file", "env"):
        raise node.error("a key requires exactly one of `sha256`, `file` and `env`")
    ((source, value),) = found
    if source != "sha256":
        return value.read(
            lambda it: sha256(read_api_key(read_key(source, it.text())).encode()).digest()
        )
    if not _DIGEST.fullmatch(value.text()):
        raise value.error("invalid SHA-256 digest: expected 64 hexadecimal digits")
    return bytes.fromhex(value.text())
