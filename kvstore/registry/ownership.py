"""Decides whether a registration belongs to the process that sends a request. Performs no I/O.

During a rollout, two processes may use the same instance ID. Each sends a random token, which is
stored with the registration, so the server can distinguish them even at the same address. The token
prevents accidents; it is not a credential.

The token is stored among the instance's extra fields, which older members preserve.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvstore.errors import Code, EtcdError
from kvstore.model.instances import Instance, replaced
from kvstore.registry.catalog import CatalogEntry

TOKEN_CHARS_MAX: Final = 64
_FIELD: Final = "owner_token"


class Owner(NamedTuple):
    """The process that sends a request about its own registration."""

    token: str
    address: str
    port: int
    lease: int = 0
    """The lease of its last registration; 0 if it has not received one."""

    def owns(self, instance: Instance) -> bool:
        """Returns whether the stored registration belongs to this process."""
        token = token_of(instance)
        if not token:
            # Written by an operator, or through an older member, which drops the token.
            return (instance.address, instance.port) == (self.address, self.port)
        # A full store cannot record a new token, so a process may have adopted just the lease.
        return token == self.token or (self.lease != 0 and instance.lease == self.lease)


def token_of(instance: Instance) -> str:
    """Returns the owner's token, or an empty string if the registration has none."""
    token = instance.extra.get(_FIELD)
    return token if isinstance(token, str) else ""


def with_token(instance: Instance, token: str) -> Instance:
    """Returns the instance with this token. An empty token removes the stored one."""
    if token == token_of(instance):
        return instance
    extra = {name: value for name, value in instance.extra.items() if name != _FIELD}
    return replaced(instance, extra={**extra, _FIELD: token} if token else extra)


def superseded(instance: Instance) -> EtcdError:
    """Returns the error for a request from a process that no longer owns the instance ID."""
    return EtcdError(
        Code.FAILED_PRECONDITION,
        f"registry: cannot change {instance.name}: another process has registered this ID at "
        f"{instance.address}, port {instance.port}; stop this process or give it another ID "
        "(--id)",
    )


def is_foreign(entry: CatalogEntry | None, owner: Owner | None) -> bool:
    """Returns whether the entry is the registration of a process other than `owner`."""
    if owner is None or entry is None or entry.instance is None:
        return False
    return not owner.owns(entry.valid_instance)
