"""Reads the CPU quota of this process."""

from __future__ import annotations

from pathlib import Path


def cpu_quota(root: Path = Path("/")) -> float | None:
    """Returns this process's CPU quota in CPUs (cgroup v2: cpu.max), or None if it has none."""
    try:
        own = (root / "proc/self/cgroup").read_text().split("::", 1)[1].strip()
        quota, period = (root / "sys/fs/cgroup" / own.lstrip("/") / "cpu.max").read_text().split()
        return None if quota == "max" else int(quota) / int(period)
    except OSError, IndexError, ValueError:
        return None


def has_cpu_quota(root: Path = Path("/")) -> bool:
    """Returns whether this process has a CPU quota. Kept for backward compatibility."""
    return cpu_quota(root) is not None


class BusyPolling:
    """Kept for backward compatibility. It was a hint without a result, and has no effect."""

    def __init__(self, loop: object, wal_idle: object) -> None:
        """Ignores its arguments."""

    def wrote(self) -> None:
        """Does nothing."""
