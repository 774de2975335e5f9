"""The lineage of a cluster: a random value that identifies its data.

The cluster ID does not, because a cluster that is bootstrapped again with the same flags gets the
same ID. The first backup into a destination, scheduled or manual, creates the lineage.
"""

from __future__ import annotations

import hashlib
import secrets
from typing import TYPE_CHECKING, Any, Final

from kvstore.client.call import Effect, Unary, as_is
from kvstore.errors import Code, EtcdError
from kvstore.pb import diagnostics_pb2, rpc_pb2

if TYPE_CHECKING:
    from kvstore.client import Client

LINEAGE_KEY: Final = b"/kvstore/backups/lineage"


def new_value() -> bytes:
    """Returns a value for `LINEAGE_KEY`."""
    return secrets.token_hex(16).encode()


def read_request() -> rpc_pb2.RangeRequest:
    """Returns a read of the key that needs no quorum."""
    return rpc_pb2.RangeRequest(key=LINEAGE_KEY, serializable=True)


def lineage_in(response: rpc_pb2.RangeResponse) -> str:
    """Returns the lineage in the response to `read_request`, or "" if there is none."""
    # Hashed, because a client may have stored anything in the key.
    return hashlib.sha256(response.kvs[0].value).hexdigest()[:16] if response.kvs else ""


def fetch_lineage(client: Client, endpoint: str, *, may_create: bool) -> str:
    """Returns the lineage of a member's cluster, or "" if the server is etcd and has none.

    Raises EtcdError, such as when the store is too full for the key.
    """

    def call(request: Any, effect: Effect = Effect.READ) -> Any:
        return client.call(Unary.of(request, effect, as_is, None, endpoint))

    if (lineage := lineage_in(call(read_request()))) or not may_create:
        return lineage
    try:
        call(diagnostics_pb2.ReportRequest())
    except EtcdError as error:
        if error.code is Code.UNIMPLEMENTED:
            return ""  # kvstore's keys do not belong in an etcd cluster
        raise
    creation = rpc_pb2.TxnRequest()
    creation.compare.add(key=LINEAGE_KEY, target=rpc_pb2.Compare.VERSION, version=0)
    creation.success.add(request_put=rpc_pb2.PutRequest(key=LINEAGE_KEY, value=new_value()))
    call(creation, Effect.REPEATABLE)
    return lineage_in(call(read_request()))
