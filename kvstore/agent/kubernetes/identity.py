"""Tells Kubernetes clusters apart, so that two of them cannot use one `--cluster` name."""

from __future__ import annotations

from collections.abc import Iterable
from http import HTTPStatus
from typing import Final

from kvstore.agent.config import ConfigError
from kvstore.agent.kubernetes.api import Api, ApiStatusError
from kvstore.client.recipes import Contender

_DEFAULT_SERVICES: Final = "/api/v1/namespaces/default/services"
_SEPARATOR: Final = " in cluster "


async def cluster_uid(api: Api) -> str:
    """Returns the UID of the API server's own Service, or "" if the agent may not list it.

    Unlike the server's address, it is the same inside and outside the cluster. Raises SourceError.
    """
    try:
        services = await api.list(_DEFAULT_SERVICES, only_metadata=True)
    except ApiStatusError as error:
        if error.status != HTTPStatus.FORBIDDEN:
            raise
        return ""
    uids = {each["metadata"]["name"]: each["metadata"].get("uid", "") for each in services.items}
    return str(uids.get("kubernetes", ""))


def lock_identifier(host: str, uid: str) -> str:
    """Returns the identifier with which an agent contends for its cluster's lock."""
    return f"{host}{_SEPARATOR}{uid}" if uid else host


def check_same_cluster(name: str, uid: str, contenders: Iterable[Contender]) -> None:
    """Raises ConfigError if an agent of another cluster contends for the lock `name`."""
    for each in contenders:
        host, _, other = each.identifier.decode(errors="replace").partition(_SEPARATOR)
        if uid and other and other != uid:
            raise ConfigError(
                f"the agent on {host} already uses the name {name!r} for another Kubernetes "
                "cluster; set --cluster to a unique name"
            )
