"""Checks a container's main process directly, which also works while the engine is down."""

from __future__ import annotations

from pathlib import Path

from kvstore.agent.containers.container import Container

_PROC = Path("/proc")


def has_process(container: Container) -> bool | None:
    """Returns whether the agent sees the container's main process, or None if it cannot tell.

    The name of the control group contains the container's ID. That rules out an unrelated process
    with the same PID, which may have been reused or belong to another PID namespace.
    """
    try:
        groups = (_PROC / str(container.pid) / "cgroup").read_bytes()
    except FileNotFoundError, ProcessLookupError:
        return False
    except OSError:
        return None
    return container.id.encode() in groups
