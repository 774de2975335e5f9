"""Tasks, threads, listeners, connections, file locks and log rotation, for extensions."""

from kvstore.base.async_import import load
from kvstore.base.backoff import Backoff, exponential_s
from kvstore.base.fair_threads import FairExecutor
from kvstore.base.file_locks import lock_file
from kvstore.base.log_rotation import rotate_log
from kvstore.base.network.listeners import (
    BACKLOG,
    ConnectionListener,
    MakeProtocol,
    raise_file_limit,
)
from kvstore.base.network.name_lookups import connect, connect_async, resolve_async, try_addresses
from kvstore.base.network.origins import OriginPolicy
from kvstore.base.network.read_timeout import read_timeout_s
from kvstore.base.network.tls_contexts import member_context, new_context, web_context
from kvstore.base.tasks import (
    TaskSet,
    cancel_and_wait,
    poll_until,
    running,
    shielded,
    wait_event,
)

__all__ = (
    "BACKLOG",
    "Backoff",
    "ConnectionListener",
    "FairExecutor",
    "MakeProtocol",
    "OriginPolicy",
    "TaskSet",
    "cancel_and_wait",
    "connect",
    "connect_async",
    "exponential_s",
    "load",
    "lock_file",
    "member_context",
    "new_context",
    "poll_until",
    "raise_file_limit",
    "read_timeout_s",
    "resolve_async",
    "rotate_log",
    "running",
    "try_addresses",
    "shielded",
    "wait_event",
    "web_context",
)
