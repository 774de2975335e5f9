"""The ZooKeeper front end as a component of the server."""

from __future__ import annotations

import contextlib
import importlib
import os
import re
from collections.abc import AsyncIterator, Collection
from functools import partial
from pathlib import Path
from typing import Final

from kvstore.api.context import Component, ExtensionContext
from kvstore.base.async_import import load
from kvstore.base.extension import prefix_flags
from kvstore.base.memory import SMALL_BYTES
from kvstore.base.parsing.text_files import read_text
from kvstore.extensions.zookeeper.flags import ZOOKEEPER_FLAGS, ZooKeeperSettings
from kvstore.extensions.zookeeper.identities import jaas_users
from kvstore.extensions.zookeeper.import_service import ZooKeeperService
from kvstore.server.settings import Settings, UsageError, reject_if

_FLAG: Final = "listen-zookeeper"
_PATH: Final = re.compile(r"(/(?!\.\.?(/|$))[^/\x00-\x1f\x7f-\x9f\ud800-\uf8ff]+)+")
_TIMEOUT_MAX_S: Final = 24 * 3600
_REQUEST_BYTES_MAX: Final = 15 * 1024 * 1024
"""With its ACL, a node of this size stays within the state machine's `WRITE_BYTES_MAX`."""
_ENTRY_OVERHEAD_BYTES: Final = 256 * 1024
"""What a log entry can add to a request, mostly the connection's identities."""
_SUPER_DIGEST: Final = re.compile(r"[^:]*:[A-Za-z0-9+/]{27}=")
_SUPER_SUBJECT: Final = re.compile(
    r"((CN?|L|ST|STREET|OU?|UID|DC|[0-9.]+)=(?! )(\\.|[^,+=\\])*([,+](?!$)|$))+"
)


def configure_zookeeper(settings: Settings, notes: list[str]) -> Component | None:
    """Validates the ZooKeeper flags. Raises UsageError."""
    origin = settings.origin
    if not settings.list(_FLAG):
        notes += (
            f"{origin(flag.name)} has no effect without --{_FLAG}"
            for flag in ZOOKEEPER_FLAGS
            if settings.values[flag.name] != flag.default_value
        )
        return None
    prefix = settings.text("zookeeper-prefix")
    reject_if(
        not prefix.endswith("/"),
        f"{origin('zookeeper-prefix')} is {prefix!r:.100}, but must end with a slash",
    )
    others = (settings.text(name) for name in prefix_flags() if name != "zookeeper-prefix")
    for other in ("/kvstore/", *others):
        reject_if(
            prefix.startswith(other) or other.startswith(prefix),
            f"{origin('zookeeper-prefix')} is {prefix!r:.100}, which overlaps {other!r:.100}; "
            "choose a prefix that neither kvstore nor another API uses, such as /zookeeper/",
        )
    path = settings.text("zookeeper-services-path")
    reject_if(
        path and not _PATH.fullmatch(path),
        f"{origin('zookeeper-services-path')} is {path!r:.100}, but must be empty or the path of "
        "a node below the root, such as /services",
    )
    reject_if(
        path == "/dubbo" or f"{path}/".startswith("/zookeeper/"),
        f"{origin('zookeeper-services-path')} is {path!r:.100}, which is reserved for Dubbo's "
        "interfaces or ZooKeeper itself; choose another path, such as /services",
    )
    shortest, longest = (f"zookeeper-{end}-session-timeout" for end in ("min", "max"))
    min_s, max_s = settings.seconds(shortest), settings.seconds(longest)
    reject_if(
        not 1 <= min_s <= max_s <= _TIMEOUT_MAX_S,
        f"{origin(shortest)} is {min_s:g}s and {origin(longest)} is {max_s:g}s, but both must be "
        "from 1s to 24h, and the minimum must not exceed the maximum",
    )
    if settings.int("quota-backend-bytes") >= 0:
        compaction, value = "auto-compaction-quota-percent", "100"
    else:
        compaction, value = "auto-compaction-retention", "1h"
    if not re.search("[1-9]", str(settings.values[compaction])):
        notes.append(
            f"{origin(_FLAG)} is set, and ZooKeeper's clients never compact, so old versions of "
            f"their nodes can fill the store; set --{compaction}={value}"
        )
    user, passwords = settings.text("zookeeper-user"), _sasl_passwords(settings)
    # A restarted member imports this to apply its log while a thread loads the listener. Two
    # threads that import one package deadlock and fail, so load it before the member starts.
    importlib.import_module("kvstore.store.statemachine.znodes.commands")
    return partial(
        _component,
        ZooKeeperSettings(
            os.fsencode(prefix),
            path,
            user,
            int(min_s * 1000),
            int(max_s * 1000),
            _max_request_bytes(settings),
            passwords,
            _required_schemes(settings),
            _super_users(settings, passwords),
        ),
    )


def _max_request_bytes(settings: Settings) -> int:
    flag = "zookeeper-max-request-bytes"
    size, store_limit = settings.int(flag), settings.int("max-request-bytes")
    reject_if(
        not SMALL_BYTES <= size <= _REQUEST_BYTES_MAX,
        f"{settings.origin(flag)} is {size}, but must be from {SMALL_BYTES} to "
        f"{_REQUEST_BYTES_MAX}",
    )
    needed = size + _ENTRY_OVERHEAD_BYTES
    reject_if(
        size != ZooKeeperSettings().max_request_bytes and store_limit < needed,
        f"{settings.origin(flag)} is {size}, but the store accepts only {store_limit} bytes "
        f"including overhead; set --max-request-bytes={needed} or more",
    )
    return size


def _sasl_passwords(settings: Settings) -> dict[str, str]:
    path = settings.text("zookeeper-jaas-file")
    try:
        return jaas_users(read_text(Path(path))) if path else {}
    except (OSError, ValueError) as error:
        origin = settings.origin("zookeeper-jaas-file")
        raise UsageError(f"cannot use {origin} {path}: {error}") from None


def _required_schemes(settings: Settings) -> tuple[str, ...]:
    flag, has_sasl = "zookeeper-require-auth", bool(settings.text("zookeeper-jaas-file"))
    # A JAAS file does not show whether its ensemble required SASL, so assume that it did.
    schemes = settings.list(flag) or (("sasl",) if has_sasl else ())
    if schemes == ("none",):
        return ()
    reject_if(
        set(schemes) - {"sasl", "x509"},
        f"{settings.origin(flag)} is {','.join(schemes)!r:.100}; use sasl, x509, both, or none",
    )
    reject_if(
        "sasl" in schemes and not has_sasl,
        f"{settings.origin(flag)} includes sasl, but there are no users; set --zookeeper-jaas-file",
    )
    if "x509" in schemes:
        _require_certificates(settings, flag)
    return schemes


def _super_users(settings: Settings, sasl_users: Collection[str]) -> frozenset[tuple[str, str]]:
    identities = []
    if digest := settings.text(flag := "zookeeper-super-digest"):
        reject_if(
            not _SUPER_DIGEST.fullmatch(digest),
            f"{settings.origin(flag)} is not USER:HASH; the hash is the SHA-1 of USER:PASSWORD in "
            "base64, as in ZooKeeper's superDigest",
        )
        identities.append(("digest", digest))
    for user in settings.list(flag := "zookeeper-sasl-super-users"):
        reject_if(
            user not in sasl_users,
            f"{settings.origin(flag)} names the unknown user {user!r:.100}; add it to "
            "--zookeeper-jaas-file",
        )
        identities.append(("sasl", user))
    if subject := settings.text(flag := "zookeeper-x509-super-user"):
        reject_if(
            not _SUPER_SUBJECT.fullmatch(subject),
            f"{settings.origin(flag)} is {subject!r:.200}, which no certificate matches; write the "
            "subject as zkCli's whoami prints it, such as CN=admin,O=Example",
        )
        _require_certificates(settings, flag)
        identities.append(("x509", subject))
    return frozenset(identities)


def _require_certificates(settings: Settings, flag: str) -> None:
    has_tls = any(url.lower().startswith(("https:", "unixs:")) for url in settings.list(_FLAG))
    reject_if(
        not (has_tls and (settings.text("trusted-ca-file") or settings.flag("client-cert-auth"))),
        f"{settings.origin(flag)} needs client certificates; add an https:// address to --{_FLAG}, "
        "and set --trusted-ca-file",
    )


def _component(settings: ZooKeeperSettings, context: ExtensionContext) -> None:
    context.member.share(settings)
    imports = ZooKeeperService(context.store)
    context.serve.rpcs(imports)
    context.serve.while_serving(_serving(settings, imports, context))


@contextlib.asynccontextmanager
async def _serving(
    settings: ZooKeeperSettings, imports: ZooKeeperService, context: ExtensionContext
) -> AsyncIterator[None]:
    await load("kvstore.extensions.zookeeper.listener")
    from kvstore.extensions.zookeeper.importing import import_nodes
    from kvstore.extensions.zookeeper.listener import ZooKeeperListener
    from kvstore.extensions.zookeeper.server import ZooKeeperServer

    async with contextlib.AsyncExitStack() as stack:
        server = ZooKeeperServer(context, settings.prefix, settings)
        protect = partial(context.access.keep_protected, settings.prefix)
        await stack.enter_async_context(context.member.running("zookeeper protection", protect))
        server.start()
        stack.push_async_callback(server.stop)
        if settings.services_path:
            await load("kvstore.extensions.zookeeper.bridge.bridge")
            from kvstore.extensions.zookeeper.bridge.bridge import Bridge

            bridge = Bridge(context, server.tree, settings.services_path)
            server.write_policy = bridge.ownership
            await stack.enter_async_context(bridge.running())
        imports.importer = partial(import_nodes, context.store, server.tree, settings=settings)
        listener = ZooKeeperListener(context, server)
        stack.push_async_callback(listener.stop)
        context.member.metrics.register(listener.metrics)
        listener.listen(partial(context.serve.tcp_listener, "zookeeper"))
        yield
