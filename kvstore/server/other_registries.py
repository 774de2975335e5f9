"""The configuration of the Consul and Eureka APIs and of remote datacenters."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from kvstore.base.loading import load
from kvstore.doors.datacenters.settings import NEAREST, DatacentersSettings
from kvstore.server.exits import ExitCode, ServerStopError
from kvstore.server.settings import Settings, read_as, refuse_if
from kvstore.server.urls import ListenUrl, check_advertised, joined, parse_listen

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry

    from kvstore.doors.datacenters.datacenters import Datacenters

__all__ = (
    "DoorsConfig",
    "build_datacenters",
    "build_doors_config",
    "open_datacenters",
    "without_effect",
)

_OURS: Final = "/kvstore/"
"""The key prefix reserved for the cluster's internal data."""
_DATACENTER: Final = re.compile(r"[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?")
_REMOTE_NAME: Final = re.compile(r"[A-Za-z0-9]([A-Za-z0-9_-]{0,61}[A-Za-z0-9])?")
_URLS: Final = "remote-datacenter"
_TOKENS: Final = "remote-datacenter-token-file"
_FAILOVER: Final = "failover-datacenters"


@dataclass(frozen=True, slots=True)
class DoorsConfig:
    """The listen addresses (empty if disabled) and settings of the Consul and Eureka APIs."""

    consul: tuple[ListenUrl, ...]
    eureka: tuple[ListenUrl, ...]
    datacenter: str
    consul_kv_prefix: str
    others: DatacentersSettings | None
    """The remote datacenters, or None."""

    @property
    def by_flag(self) -> dict[str, tuple[ListenUrl, ...]]:
        """The listen addresses by flag name."""
        return {"listen-consul": self.consul, "listen-eureka": self.eureka}


def build_doors_config(settings: Settings) -> DoorsConfig:
    """Validates the Consul and Eureka flags. Raises UsageError."""
    datacenter = settings.text("datacenter")
    refuse_if(
        not _DATACENTER.fullmatch(datacenter),
        f"{settings.origin('datacenter')} is {datacenter!r:.100}, but must be a DNS label: at "
        "most 63 letters, digits and inner hyphens",
    )
    prefix = settings.text("consul-kv-prefix")
    refuse_if(
        prefix.startswith(_OURS) or _OURS.startswith(prefix),
        f"{settings.origin('consul-kv-prefix')} is {prefix!r:.100}, which overlaps the reserved "
        f"prefix {_OURS}; choose another prefix, such as /consul/kv/",
    )
    return DoorsConfig(
        _addresses(settings, "listen-consul"),
        _addresses(settings, "listen-eureka"),
        datacenter,
        prefix,
        build_datacenters(settings, datacenter),
    )


def _addresses(settings: Settings, flag: str) -> tuple[ListenUrl, ...]:
    """Parses addresses such as `127.0.0.1:8500`, `[::1]:8500` and `localhost:8500`, or URLs."""
    found = []
    for text in settings.list(flag):
        whole = text if "://" in text else f"http://{text}"
        url = read_as(settings.origin(flag), parse_listen, whole)
        refuse_if(url in found, f"{settings.origin(flag)} contains {text} twice")
        found.append(url)
    return joined(found)


def build_datacenters(settings: Settings, own: str) -> DatacentersSettings | None:
    """Validates the remote datacenter flags, or returns None if unset. Raises UsageError."""
    urls: dict[str, tuple[str, ...]] = {}
    for name, url in _named_values(settings, _URLS, "dc2=https://consul.dc2.example:8501"):
        refuse_if(
            name.lower() == own.lower(),
            f"{settings.origin(_URLS)} contains {name}, which is the local datacenter "
            "(--datacenter)",
        )
        _check_url(url, settings.origin(_URLS))
        refuse_if(
            url in urls.get(name, ()), f"{settings.origin(_URLS)} contains {name}={url} twice"
        )
        urls[name] = (*urls.get(name, ()), url)
    refuse_if(
        len({name.lower() for name in urls}) < len(urls),
        f"{settings.origin(_URLS)}: two names differ only in case, but DNS names are "
        "case-insensitive",
    )
    tokens = dict(_named_values(settings, _TOKENS, "dc2=/etc/kvstore/dc2.token"))
    failover = settings.list(_FAILOVER)
    for flag, names in ((_TOKENS, tokens), (_FAILOVER, failover)):
        for name in names:
            refuse_if(
                name not in urls and not (flag == _FAILOVER and failover == (NEAREST,) and urls),
                f"{settings.origin(flag)} contains {name!r:.80}, which is not defined in "
                "--remote-datacenter",
            )
    ca_file = settings.text("remote-datacenter-ca-file")
    if not urls:
        refuse_if(
            ca_file,
            f"{settings.origin('remote-datacenter-ca-file')} is set without --remote-datacenter",
        )
        return None
    refuse_if(
        len(set(failover)) < len(failover),
        f"{settings.origin(_FAILOVER)} contains a datacenter twice",
    )
    return DatacentersSettings(own, urls, failover, ca_file, tokens)


def without_effect(others: DatacentersSettings | None, *, consul: bool, dns: bool) -> Iterator[str]:
    """Yields warnings for datacenter flags that have no effect with the enabled APIs."""
    if others is None:
        return
    if not consul and not dns:
        yield "--remote-datacenter has no effect without --listen-consul or --listen-dns"
    elif others.failover and not dns:
        yield (
            "--failover-datacenters has no effect without --listen-dns, because it applies only "
            "to DNS"
        )


async def open_datacenters(
    others: DatacentersSettings | None, registry: CollectorRegistry
) -> Datacenters | None:
    """Creates the client for remote datacenters, if any, and adds its metrics to `registry`.

    Raises ServerStopError if a configured file cannot be used.
    """
    if others is None:
        return None
    await load("kvstore.doors.datacenters.datacenters")
    from kvstore.doors.datacenters.datacenters import Datacenters
    from kvstore.doors.datacenters.trust import UnusableFile

    datacenters = Datacenters(others)
    try:
        await datacenters.open()
    except UnusableFile as error:
        raise ServerStopError(ExitCode.USAGE, str(error)) from None
    registry.register(datacenters)
    return datacenters


def _named_values(settings: Settings, flag: str, example: str) -> Iterator[tuple[str, str]]:
    """Parses a list of `name=value` items."""
    for text in settings.list(flag):
        name, equals, value = text.partition("=")
        refuse_if(
            not equals or not value or not _REMOTE_NAME.fullmatch(name),
            f"{settings.origin(flag)}: invalid item {text!r:.200}; expected a value such as "
            f"{example}",
        )
        yield name, value


def _check_url(url: str, origin: str) -> None:
    refuse_if(
        not url.startswith(("http://", "https://")),
        f"{origin}: {url!r:.200} must start with http:// or https://",
    )
    warning = read_as(origin, check_advertised, url)
    refuse_if(warning, f"{origin}: {url} is not a reachable address")
