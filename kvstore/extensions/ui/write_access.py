"""Decides which clients may write through the HTTP API, in addition to user permissions.

Operators often expose this port to their network for reading. A write therefore requires
authentication to be enabled, a client on the same host, or `--http-writes`.
"""

from __future__ import annotations

import re
from http import HTTPStatus
from typing import Final

from kvstore.api.access import AccessApi
from kvstore.base.network.origins import LOCAL_NAME, address_of, name_of
from kvstore.extensions.ui.response import UiApiError
from kvstore.frontends.http.request import Request

_FORWARDED: Final = re.compile(r"forwarded|via|x-(forwarded|envoy)-.*|x-real-ip|.*-client-ip", re.I)
"""Headers added by proxies. If one is present, the connection's address is the proxy's and not the
client's."""


class WriteAccess:
    """The write access policy of one member."""

    def __init__(self, access: AccessApi) -> None:
        self._access = access

    def may_change(self, request: Request) -> bool:
        """Returns whether this client may write at all."""
        return self._access.enabled or self._access.http_writes or _is_local(request)

    def check_caller(self, request: Request) -> None:
        """Raises `UiApiError` if this client may not write."""
        if not self.may_change(request):
            raise forbidden(
                "writes from other hosts are denied while authentication is disabled",
                "Enable authentication (kvstore auth enable), connect to 127.0.0.1 on the "
                "member's host, or start the members with --http-writes.",
            )


def forbidden(message: str, do: str) -> UiApiError:
    """Returns the error for a denied write."""
    return UiApiError(HTTPStatus.FORBIDDEN, "forbidden", message, do)


def _is_local(request: Request) -> bool:
    """Returns whether the client is a process on this host rather than a proxy for a remote client.

    Not every proxy adds forwarding headers, but most preserve the Host header. nginx does neither
    by default, but it then uses HTTP/1.0.
    """
    if request.line.is_http10 or any(map(_FORWARDED.fullmatch, request.headers)):
        return False
    if not _is_loopback(name_of(request.headers.get("Host", "").lower())):
        return False
    peer = request.channel.peer
    if isinstance(peer, tuple):
        return _is_loopback(str(peer[0]))
    # A Unix socket client has an empty peer name. None means that the client has already
    # disconnected.
    return peer is not None


def _is_loopback(name: str) -> bool:
    """Returns whether a host name or address always refers to the local host."""
    address = address_of(name)
    if address is None:
        return name == LOCAL_NAME or name.endswith(f".{LOCAL_NAME}")
    return address.is_loopback
