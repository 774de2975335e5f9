"""The member's own objects, for the extensions that do not use `ExtensionContext` throughout yet.

Nothing new may import this module. It is deleted with the last file in tests/unit/unconverted/.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvstore.api.context import ExtensionContext


class Unconverted:
    """What is behind an `ExtensionContext`."""

    def __init__(self, context: ExtensionContext) -> None:
        self.new = context
        self.member = context.access._member
        self.registry = context.registry._service
        self.api = context.access._api
        self.authenticator = context.access._http
        self.parts = self.api.parts
        self.calls = context.serve.rpc_client()
        self.datacenter = context.member.datacenter
        self.host = context.member.host
        self.http_writes = context.access.http_writes
        self.max_request_bytes = context.store.max_request_bytes
