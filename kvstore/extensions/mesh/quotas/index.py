"""In-memory index of the stored usage plans, clients and API keys."""

from __future__ import annotations

from typing import NamedTuple

from kvstore.extensions.mesh.quotas.names import (
    CLIENTS_PREFIX,
    PLANS_PREFIX,
    read_client_name,
    read_plan_name,
)
from kvstore.extensions.mesh.quotas.records import ApiKey, Client, Plan, decode_client, decode_plan
from kvstore.model.names import ValidationError


class Holder(NamedTuple):
    """An API key and the client that owns it."""

    key: ApiKey
    client: Client


class PlanIndex:
    """One member's index of plans and clients. Invalid entries are ignored and listed in
    `problems`."""

    def __init__(self) -> None:
        self.plans: dict[str, Plan] = {}
        self.clients: dict[str, Client] = {}
        self.holders: dict[bytes, Holder] = {}
        """Keyed by the SHA-256 digest of the API key."""
        self.problems: dict[bytes, str] = {}

    def put(self, key: bytes, value: bytes | None) -> None:
        """Applies a change to a store key. A `value` of None deletes it. Unrelated keys are
        ignored."""
        self.problems.pop(key, None)
        try:
            if key.startswith(PLANS_PREFIX):
                self._plan(key.removeprefix(PLANS_PREFIX).decode("ascii", "replace"), value)
            elif key.startswith(CLIENTS_PREFIX):
                self._client(key.removeprefix(CLIENTS_PREFIX).decode("ascii", "replace"), value)
        except ValidationError as error:
            self.problems[key] = str(error)

    def _plan(self, name: str, value: bytes | None) -> None:
        self.plans.pop(name, None)
        if value is not None:
            if read_plan_name(name) != name:
                raise ValidationError("plan names must be lowercase")
            self.plans[name] = decode_plan(name, value)

    def _client(self, name: str, value: bytes | None) -> None:
        before = self.clients.pop(name, None)
        # The stored client may list the same key twice.
        for digest in {key.digest for key in before.keys} if before else ():
            if self.holders[digest].client is before:
                del self.holders[digest]
        if value is None:
            return
        if read_client_name(name) != name:
            raise ValidationError("client names must be lowercase")
        client = decode_client(name, value)
        for key in client.keys:
            other = self.holders.get(key.digest)
            if other is not None:
                raise ValidationError(f"API key is already used by client {other.client.name}")
        self.clients[name] = client
        self.holders.update((key.digest, Holder(key, client)) for key in client.keys)
