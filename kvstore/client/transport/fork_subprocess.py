"""Makes `subprocess` run Python's fork hooks whenever it runs gRPC's fork handlers.

`subprocess` normally uses vfork, which runs neither. To change the user or the groups it needs a
real fork, which runs gRPC's handlers, but Python runs the hooks only if there is a `preexec_fn`.
Without the hooks in `forks`, the handlers can crash the child and read from the parent's
connections. Python has no hook for this case, so the public constructor is wrapped.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from functools import wraps
from typing import Any

__all__ = ("run_fork_hooks_in_subprocess",)

_IDENTITY_OPTIONS = ("user", "group", "extra_groups")
"""The keyword-only arguments of `Popen` that rule out vfork."""
_PREEXEC_POSITION = 6


def run_fork_hooks_in_subprocess(is_needed: Callable[[], bool]) -> None:
    """Gives each `Popen` that changes its identity a `preexec_fn`, while `is_needed` is true."""
    initialize = subprocess.Popen.__init__

    @wraps(initialize)
    def with_fork_hooks(self: Any, /, *args: Any, **options: Any) -> None:
        changes_identity = any(options.get(name) is not None for name in _IDENTITY_OPTIONS)
        # Python rejects a `preexec_fn` while it shuts down.
        if changes_identity and is_needed() and not sys.is_finalizing():
            if len(args) <= _PREEXEC_POSITION:
                if options.get("preexec_fn") is None:
                    options["preexec_fn"] = _do_nothing
            elif args[_PREEXEC_POSITION] is None:
                args = (*args[:_PREEXEC_POSITION], _do_nothing, *args[_PREEXEC_POSITION + 1 :])
        initialize(self, *args, **options)

    subprocess.Popen.__init__ = with_fork_hooks  # type: ignore[method-assign, assignment]


def _do_nothing() -> None:
    pass
