"""The configuration of the Consul and Eureka APIs and of remote datacenters."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from kvstore.base.async_import import load
from kvstore.extensions.consul.federation.settings import NEAREST, DatacentersSettings
from kvstore.server.exits import ExitCode, ServerStopError
from kvstore.server.settings import Settings, parse_setting, reject_if
from kvstore.server.urls import check_advertised

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry

    from kvstore.extensions.consul.federation.datacenters import Datacenters


_RESERVED_PREFIX: Final = "/kvstore/"
"""The key prefix reserved for the cluster's internal data."""
_DATACENTER: Final = re.compile(r"[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?")
_REMOTE_NAME: Final = re.compile(r"[A-Za-z0-9]([A-Za-z0-9_-]{0,61}[A-Za-z0-9])?")
_URLS: Final = "remote-datacenter"
_TOKENS: Final = "remote-datacenter-token-file"
_FAILOVER: Final = "failover-datacenters"


@dataclass(frozen=True, slots=True)
class RegistryApisConfig:
    """The settings that the Consul API and DNS share."""

    datacenter: str
    consul_kv_prefix: str
    remotes: DatacentersSettings | None
    """The remote datacenters, or None."""


def build_registry_apis_config(settings: Settings) -> RegistryApisConfig:
    """Validates the Consul and Eureka flags. Raises UsageError."""
    datacenter = settings.text("datacenter")
    reject_if(
        not _DATACENTER.fullmatch(datacenter),
        f"{settings.origin('datacenter')} is {datacenter!r:.100}, but must be a DNS label: at "
        "most 63 letters, digits and inner hyphens",
    )
    prefix = settings.text("consul-kv-prefix")
    reject_if(
        prefix.startswith(_RESERVED_PREFIX) or _RESERVED_PREFIX.startswith(prefix),
        f"{settings.origin('consul-kv-prefix')} is {prefix!r:.100}, which overlaps the reserved "
        f"prefix {_RESERVED_PREFIX}; choose another prefix, such as /consul/kv/",
    )
    return RegistryApisConfig(datacenter, prefix, build_datacenters(settings, datacenter))


def build_datacenters(settings: Settings, own: str) -> DatacentersSettings | None:
    """Validates the remote datacenter flags, or returns None if unset. Raises UsageError."""
    urls: dict[str, tuple[str, ...]] = {}
    for name, url in _named_values(settings, _URLS, "dc2=https://consul.dc2.example:8501"):
        reject_if(
            name.lower() == own.lower(),
            f"{settings.origin(_URLS)} contains {name}, which is the local datacenter "
            "(--datacenter)",
        )
        _check_url(url, settings.origin(_URLS))
        reject_if(
            url in urls.get(name, ()), f"{settings.origin(_URLS)} contains {name}={url} twice"
        )
        urls[name] = (*urls.get(name, ()), url)
    reject_if(
        len({name.lower() for name in urls}) < len(urls),
        f"{settings.origin(_URLS)}: two names differ only in case, but DNS names are "
        "case-insensitive",
    )
    tokens = dict(_named_values(settings, _TOKENS, "dc2=/etc/kvstore/dc2.token"))
    failover = settings.list(_FAILOVER)
    for flag, names in ((_TOKENS, tokens), (_FAILOVER, failover)):
        for name in names:
            reject_if(
                name not in urls and not (flag == _FAILOVER and failover == (NEAREST,) and urls),
                f"{settings.origin(flag)} contains {name!r:.80}, which is not defined in "
                "--remote-datacenter",
            )
    ca_file = settings.text("remote-datacenter-ca-file")
    if not urls:
        reject_if(
            ca_file,
            f"{settings.origin('remote-datacenter-ca-file')} is set without --remote-datacenter",
        )
        return None
    reject_if(
        len(set(failover)) < len(failover),
        f"{settings.origin(_FAILOVER)} contains a datacenter twice",
    )
    return DatacentersSettings(own, urls, failover, ca_file, tokens)


def unused_flag_warnings(
    remotes: DatacentersSettings | None, *, consul: bool, dns: bool
) -> Iterator[str]:
    """Yields warnings for datacenter flags that have no effect with the enabled APIs."""
    if remotes is None:
        return
    if not consul and not dns:
        yield "--remote-datacenter has no effect without --listen-consul or --listen-dns"
    elif remotes.failover and not dns:
        yield (
            "--failover-datacenters has no effect without --listen-dns, because it applies only "
            "to DNS"
        )


async def open_datacenters(
    remotes: DatacentersSettings | None, registry: CollectorRegistry
) -> Datacenters | None:
    """Creates the client for remote datacenters, if any, and adds its metrics to `registry`.

    Raises ServerStopError if a configured file cannot be used.
    """
    if remotes is None:
        return None
    await load("kvstore.extensions.consul.federation.datacenters")
    from kvstore.extensions.consul.federation.credentials import UnusableFileError
    from kvstore.extensions.consul.federation.datacenters import Datacenters

    datacenters = Datacenters(remotes)
    try:
        await datacenters.open()
    except UnusableFileError as error:
        raise ServerStopError(ExitCode.USAGE, str(error)) from None
    registry.register(datacenters)
    return datacenters


def _named_values(settings: Settings, flag: str, example: str) -> Iterator[tuple[str, str]]:
    """Parses a list of `name=value` items."""
    for text in settings.list(flag):
        name, equals, value = text.partition("=")
        reject_if(
            not equals or not value or not _REMOTE_NAME.fullmatch(name),
            f"{settings.origin(flag)}: invalid item {text!r:.200}; expected a value such as "
            f"{example}",
        )
        yield name, value


def _check_url(url: str, origin: str) -> None:
    reject_if(
        not url.startswith(("http://", "https://")),
        f"{origin}: {url!r:.200} must start with http:// or https://",
    )
    warning = parse_setting(origin, check_advertised, url)
    reject_if(warning, f"{origin}: {url} is not a reachable address")
