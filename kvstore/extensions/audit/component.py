"""The audit log as a component of the server."""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

from kvstore.api.context import Component, ExtensionContext
from kvstore.base.async_import import load
from kvstore.extensions.audit.flags import AUDIT_FLAGS, KINDS, AuditSettings
from kvstore.server.exits import ExitCode, ServerStopError
from kvstore.server.settings import Settings, reject_if


def configure_audit(settings: Settings, _notes: list[str]) -> Component | None:
    """Validates the audit flags. Raises UsageError."""
    origin = settings.origin
    if not settings.text("audit-log"):
        for flag in AUDIT_FLAGS:
            is_set = settings.values[flag.name] != flag.default_value
            reject_if(is_set, f"{origin(flag.name)} is set without --audit-log")
        return None
    path = Path(settings.text("audit-log")).absolute()
    reject_if(
        os.path.isdir(path) or not os.path.isdir(path.parent),
        f"{origin('audit-log')} is {path}, but must be a file in an existing directory",
    )
    kinds = settings.list("audit-log-kinds")
    reject_if(
        not kinds or not set(kinds) <= set(KINDS),
        f"{origin('audit-log-kinds')} is {','.join(kinds)!r}, but must list one or more of "
        f"{', '.join(KINDS)}",
    )
    for name in ("audit-log-max-size", "audit-log-max-backups"):
        reject_if(settings.int(name) < 0, f"{origin(name)} must not be negative")
    for name in ("audit-log-include-prefixes", "audit-log-exclude-prefixes"):
        reject_if("" in settings.list(name), f"{origin(name)} has an empty prefix; remove it")
    audit = AuditSettings(
        path,
        frozenset(kinds),
        tuple(map(os.fsencode, settings.list("audit-log-include-prefixes"))),
        tuple(map(os.fsencode, settings.list("audit-log-exclude-prefixes"))),
        settings.int("audit-log-max-size") << 20,
        settings.int("audit-log-max-backups"),
    )
    return partial(_auditing, audit)


@contextlib.asynccontextmanager
async def _auditing(settings: AuditSettings, context: ExtensionContext) -> AsyncIterator[None]:
    """Opens the log. The daemon closes it last, because HTTP requests outlive components."""
    await load("kvstore.extensions.audit.http_requests", "kvstore.extensions.audit.rpcs")
    from kvstore.extensions.audit.http_requests import audit_middleware
    from kvstore.extensions.audit.log import AuditLog
    from kvstore.extensions.audit.rpcs import install_auditing

    try:
        log = AuditLog(settings, context.member.name)
    except OSError as error:
        message = f"cannot open the audit log {settings.path}: {error.strerror} (--audit-log)"
        if error.errno == errno.ENXIO:
            message += "; a pipe needs a reader first, and a socket cannot be opened: use a file"
        raise ServerStopError(ExitCode.USAGE, message) from None
    context.access.attach_audit_log(log)
    context.member.metrics.register(log)
    install_auditing(context.serve, context.access, log)
    context.serve.middleware(audit_middleware(log, context.access), outermost=True)
    yield
