"""The key prefixes that kvstore's APIs own, and how each is restored and mirrored.

Every prefix needs a row in `OwnedKeys`, and in docs/how-to/point-in-time-restore.md. Any other key
belongs to the user, and is copied as it is.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from kvstore import client
from kvstore.base.go_values import json_object
from kvstore.cli.context import as_bytes
from kvstore.cli.exits import CliError
from kvstore.client.call import Effect, Unary, as_is
from kvstore.extensions.consul.key_copies import ConsulKeys, check_node, check_query, check_service
from kvstore.extensions.consul.model import keys as consul_keys
from kvstore.extensions.mesh.quotas import names as quotas
from kvstore.extensions.zookeeper.key_copies import Sequences, Znodes, is_tree_value
from kvstore.model import names
from kvstore.model.instances import decode
from kvstore.model.key_copies import Copy, Excluded, PendingWrites, Rule
from kvstore.pb.diagnostics_pb2 import ReportRequest
from kvstore.pb.kv_pb2 import KeyValue

_INTERNAL: Final = b"/kvstore/"
_SECRETS: Final = _INTERNAL + b"secrets/"
_FLAGS: Final = {"consul-kv-prefix": "/consul/kv/", "zookeeper-prefix": "/zookeeper/"}
"""The server flags that move an API's keys, with their defaults."""
_ZOOKEEPER_SESSION: Final = "belongs to a ZooKeeper session"
_AS_IS: Final = Rule()


class Row(NamedTuple):
    """How the keys with a prefix are written."""

    prefix: bytes
    restore: Rule
    mirror: Rule
    scope: bytes = _INTERNAL
    """A restore includes them only if its own prefix starts with this."""
    companions: tuple[bytes, ...] = ()
    """The other prefixes that a restore of these keys reads from the backup."""


def _row(prefix: bytes, rule: Rule, scope: bytes = _INTERNAL) -> Row:
    return Row(prefix, rule, rule, scope)


class OwnedKeys:
    """The owned prefixes of one cluster."""

    def __init__(
        self, consul: bytes = b"/consul/kv/", zookeeper: bytes = b"/zookeeper/", user: Rule = _AS_IS
    ) -> None:
        """`consul` and `zookeeper` are the values of the flags. `user` applies to unowned keys."""
        self.consul = consul
        self.znodes = Znodes(zookeeper)
        tree = self.znodes.keys
        with_node = Excluded("written with its ZooKeeper node", derived=True)
        consul_session = Excluded("belongs to a Consul session")
        local = Excluded("describes the running cluster")
        counted = Excluded("counts what the running cluster has granted")
        self.rows = [
            _row(consul_keys.NOTES, Excluded("written with its Consul key", derived=True)),
            _row(consul_keys.LOCKS, consul_session),
            _row(consul_keys.SESSIONS, consul_session),
            _row(consul_keys.EVENTS, Excluded("a Consul event would be delivered again")),
            _row(consul_keys.QUERIES, Rule(check_query)),
            _row(names.NODES_PREFIX, Rule(check_node)),
            Row(
                names.CONSUL_CATALOG_PREFIX + b"ttl/",
                Excluded("only the service can renew its TTL check"),
                _AS_IS,
            ),
            _row(names.SERVICES_PREFIX, Rule(_check_instance)),
            _row(names.NAMESPACES_PREFIX, _AS_IS),
            _row(names.SETTINGS_PREFIX, _AS_IS),
            _row(names.MESH_PREFIX, _AS_IS),
            Row(quotas.PLANS_PREFIX, Rule(_check_plan), _AS_IS, names.GATEWAY_PREFIX),
            Row(quotas.CLIENTS_PREFIX, Rule(_check_client, rank=1), _AS_IS, names.GATEWAY_PREFIX),
            _row(quotas.QUOTAS_PREFIX, counted),
            _row(quotas.USAGE_PREFIX, counted),
            _row(_SECRETS, Rule(_check_secret), _SECRETS),
            Row(
                _INTERNAL + b"identity/authorities",
                Rule(_check_authorities),
                Excluded("each cluster has its own certificate authority"),
                _INTERNAL + b"identity/",
            ),
            _row(_INTERNAL + b"identity/issued/", counted),
            _row(names.ADDRESSES_PREFIX, local),
            _row(names.SELF_PRESERVATION_PREFIX, local),
            _row(names.CHECKERS_PREFIX, local),
            _row(names.TLS_CHECKERS_PREFIX, local),
            _row(names.EXTENDED_CHECKERS_PREFIX, local),
            _row(_INTERNAL + b"figures/", local),
            _row(_INTERNAL + b"backups/", local),
            _row(_INTERNAL, _AS_IS),
            Row(
                consul,
                ConsulKeys(consul),
                ConsulKeys(consul, with_locked=True),
                b"",
                (consul_keys.NOTES, consul_keys.LOCKS),
            ),
            Row(tree.nodes, self.znodes, self.znodes, b"", (tree.nodes, tree.counters("/"))),
            Row(tree.counters("/"), with_node, Sequences(self.znodes), b""),
            _row(tree.expiring + b"/", with_node, b""),
            _row(tree.sessions, Excluded(_ZOOKEEPER_SESSION), b""),
            _row(tree.ephemerals, Excluded(_ZOOKEEPER_SESSION, derived=True), b""),
            _row(tree.owners, Excluded(_ZOOKEEPER_SESSION, derived=True), b""),
            _row(b"", user, b""),
        ]
        """The first row that matches a key applies."""

    def row(self, key: bytes) -> Row:
        """Returns the row of a key, or the row that encloses a prefix."""
        return next(row for row in self.rows if key.startswith(row.prefix))

    @classmethod
    def of(
        cls, cluster: client.Client, options: Mapping[str, str | None], side: str = ""
    ) -> OwnedKeys:
        """Takes the movable prefixes from the options whose names start with `side`, or else from
        the cluster. Only an administrator can read its flags, and etcd has none."""
        reported: Mapping[str, str] = {}
        with suppress(client.PermissionDeniedError, client.NotSupportedError):
            reported = cluster.call(Unary.of(ReportRequest(), Effect.READ, as_is)).flags
        known = {
            flag: options[(side + flag).replace("-", "_")] or reported.get(flag) for flag in _FLAGS
        }
        if flag := next((flag for flag in known if known[flag] == "<redacted>"), None):
            raise CliError(
                f"cannot determine the cluster's --{flag}, because its version does not report it; "
                f"pass the value as --{side}{flag}"
            )
        consul, zookeeper = (as_bytes(known[flag] or default) for flag, default in _FLAGS.items())
        is_certain = reported or known["zookeeper-prefix"]
        return cls(consul, zookeeper, _AS_IS if is_certain else Rule(partial(_reject_tree, side)))


def _reject_tree(side: str, _pending: PendingWrites, copy: Copy) -> str:
    """Raises CliError for a key that shows the default --zookeeper-prefix to be a wrong guess."""
    if copy.key == copy.source_key and copy.original and is_tree_value(copy.original.value):
        raise CliError(
            f"cannot write {copy.key.decode(errors='replace')!r}: it is part of a ZooKeeper tree; "
            f"pass the cluster's --zookeeper-prefix as --{side}zookeeper-prefix"
        )
    return ""


def _check_instance(pending: PendingWrites, copy: Copy) -> str:
    """Skips an instance that an application, a ZooKeeper node or a Consul session relies on."""
    live = pending.get(copy.key)
    for kv in filter(None, (live, copy.original)):
        with suppress(names.ValidationError):
            instance = decode(kv.value, names.split_key(copy.key))
            if "zookeeper_tree" in instance.extra:
                return "registered from a ZooKeeper node"
            if kv is live and kv.lease and kv.lease == instance.lease:
                return "registered by a running application"
            if kv is live and (reason := check_service(pending, instance)):
                return reason
    return ""


def _check_plan(pending: PendingWrites, copy: Copy) -> str:
    clients = [] if copy.original else pending.scan(quotas.CLIENTS_PREFIX)
    return "an API key uses this plan" if copy.key in map(_plan_key, clients) else ""


def _check_client(pending: PendingWrites, copy: Copy) -> str:
    return "" if not copy.original or pending.get(_plan_key(copy.original)) else "has no plan"


def _plan_key(record: KeyValue) -> bytes:
    return quotas.PLANS_PREFIX + f"{json_object(record.value).get('plan')}".encode(errors="replace")


def _check_secret(_pending: PendingWrites, copy: Copy) -> str:
    return "" if copy.source_key.endswith(copy.key) else "a renamed secret cannot be decrypted"


def _check_authorities(pending: PendingWrites, copy: Copy) -> str:
    return "running workloads trust this certificate authority" if pending.get(copy.key) else ""
