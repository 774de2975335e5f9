"""Re-encrypts the secrets of health checks, for `restore-prefix` and `make-mirror`.

Each cluster has its own key (see `kvstore.registry.health.secrets`). A copy is therefore decrypted
with the source's key, and encrypted by the destination before it is stored there.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from operator import attrgetter
from typing import Final

from kvstore import client
from kvstore.client.call import Effect, Unary
from kvstore.model.instances import Instance, decode, encode_stored
from kvstore.model.key_copies import Copy, Excluded
from kvstore.model.names import SERVICES_PREFIX, ValidationError, split_key
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.registry_pb2 import ConvertChecksRequest
from kvstore.registry.health.secrets import decrypt_checks, has_secrets, is_encrypted

_DENIED: Final = Excluded(
    "its health checks have encrypted secrets; grant write permission on the key at the source"
)


def from_cluster(copy: Copy, source: client.Client, destination: client.Client) -> Copy:
    """Returns a copy whose checks the destination can run, or one that is skipped."""

    def decrypt(instance: Instance) -> Instance:
        return _convert(source, instance, decrypt=True)

    if copy.original is None:
        return copy
    try:
        return copy._replace(original=_converted(copy.key, copy.original, decrypt, destination))
    except client.PermissionDeniedError:
        return copy._replace(rule=_DENIED)


def from_backup(kv: KeyValue, check_key: bytes, destination: client.Client) -> KeyValue:
    """Returns a saved key as the destination would store it. `check_key` is the backup's."""
    return _converted(kv.key, kv, lambda instance: decrypt_checks(instance, check_key), destination)


def _converted(
    key: bytes, kv: KeyValue, decrypt: Callable[[Instance], Instance], destination: client.Client
) -> KeyValue:
    """Returns `kv` itself unless `key`, its name at the destination, makes it an instance with
    secrets. An instance that is invalid at the source is also left as it is."""
    if not (key.startswith(SERVICES_PREFIX) and b'checks"' in kv.value):
        return kv
    try:
        instance = decode(kv.value, split_key(key))
        if any(map(is_encrypted, instance.checks)):
            instance = decrypt(instance)
        if not any(map(has_secrets, instance.checks)):
            return kv
        with suppress(client.NotSupportedError):  # etcd and kvstore 1 encrypt nothing
            try:
                instance = _convert(destination, instance, decrypt=False)
            except client.PermissionDeniedError:
                return kv  # a dry run needs no permission to write, and a write is denied too
    except client.UnauthenticatedError:
        raise
    except ValidationError, client.InvalidRequestError:
        return kv
    converted = KeyValue()
    converted.CopyFrom(kv)
    converted.value = encode_stored(instance)
    return converted


def _convert(cluster: client.Client, instance: Instance, *, decrypt: bool) -> Instance:
    request = ConvertChecksRequest(
        name=instance.name._asdict(), value=encode_stored(instance), decrypt=decrypt
    )
    return decode(cluster.call(Unary.of(request, Effect.READ, attrgetter("value"))), instance.name)
