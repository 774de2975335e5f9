"""The AllocateAddresses RPC, which allocates the sidecars' loopback addresses.

Members write these keys themselves. A user who could write them could give a service the address of
another namespace's service, and receive the requests for it.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence

from kvstore.api.context import ExtensionContext
from kvstore.errors import Code, EtcdError
from kvstore.extensions.mesh.limits import NAMESPACE_ADDRESSES_MAX
from kvstore.extensions.mesh.sidecar_addresses import new_addresses, stored_address
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.keys import prefix_end, put_op
from kvstore.model.fields import ServiceName
from kvstore.model.names import ADDRESSES_PREFIX, address_key, check_label
from kvstore.pb import mesh_pb2 as pb
from kvstore.pb.rpc_pb2 import Compare, TxnRequest
from kvstore.registry.authorization import may_read
from kvstore.store.statemachine.auth.permissions import UserPermissions
from kvstore.store.statemachine.auth.principal import MEMBER


class MeshAddresses:
    """Serves the AllocateAddresses RPC."""

    def __init__(self, context: ExtensionContext) -> None:
        self._store = context.store
        self._registry = context.registry
        self._access = context.access
        self._lock = asyncio.Lock()

    async def addresses(self, request: pb.AddressesRequest, call: Call) -> pb.AddressesResponse:
        """Returns the addresses of the services that the user may read."""
        requested = dict.fromkeys(map(_service, request.services))
        while True:
            await self._registry.catch_up()
            await self._registry.wait_ready()
            permissions = self._access.permissions(call.principal)
            services = [each for each in requested if may_read(permissions, each)]
            table = self._registry.table(ADDRESSES_PREFIX).by_name
            found = {it: stored_address(table[it][1]) if it in table else "" for it in services}
            if all(found.values()):
                return pb.AddressesResponse(addresses={str(it): found[it] for it in services})
            async with self._lock:
                await self._allocate(services, permissions)

    async def _allocate(
        self, services: list[ServiceName], permissions: UserPermissions | None
    ) -> None:
        """Stores the missing addresses. Does nothing if another member allocates concurrently."""
        revision = self._registry.revision
        table = dict(self._registry.table(ADDRESSES_PREFIX).by_name)
        try:
            new = await asyncio.to_thread(_choose, table, services, permissions)
        except ValueError as error:
            raise EtcdError(Code.FAILED_PRECONDITION, f"mesh: {error}") from None
        if not new:
            return
        nothing_new = Compare(
            key=ADDRESSES_PREFIX,
            range_end=prefix_end(ADDRESSES_PREFIX),
            target=Compare.MOD,
            result=Compare.LESS,
            mod_revision=revision + 1,
        )
        puts = [put_op(address_key(name), address.encode()) for name, address in new.items()]
        await self._store.write(TxnRequest(compare=[nothing_new], success=puts), MEMBER)


def _service(text: str) -> ServiceName:
    namespace, _, service = text.partition("/")
    return ServiceName(check_label(namespace, "namespace"), check_label(service, "service"))


def _choose(
    table: Mapping[ServiceName, tuple[bytes, bytes]],
    services: Sequence[ServiceName],
    permissions: UserPermissions | None,
) -> dict[ServiceName, str]:
    """Returns the new addresses. Raises ValueError if there would be too many."""
    counts = Counter(name.namespace for name in {*table, *services})
    for each in services:
        is_limited = permissions and not permissions.writable.covers(address_key(each), b"")
        if is_limited and each not in table and counts[each.namespace] > NAMESPACE_ADDRESSES_MAX:
            raise ValueError(
                f"cannot allocate an address for {each}: its namespace may have at most "
                f"{NAMESPACE_ADDRESSES_MAX}; an administrator can delete unused keys under "
                f"{ADDRESSES_PREFIX.decode()}{each.namespace}/"
            )
    return new_addresses(dict(table.values()), services)
