"""The `kvstore` command-line interface."""

from __future__ import annotations

import gc
import os
import signal
import sys

# Imports allocate many objects but no garbage. With the default threshold, collection would take a
# tenth of the startup time.
if os.path.basename(sys.argv[0]) == "kvstore":
    gc.set_threshold(50_000)

# Restore the default SIGINT action before any other import, so that Ctrl-C exits immediately
# without a traceback. Commands that need cleanup opt in to KeyboardInterrupt. Applications that
# import this package keep their own handler.
if (
    os.path.basename(sys.argv[0]) in ("kvstore", "-m")
    and signal.getsignal(signal.SIGINT) is signal.default_int_handler
):
    signal.signal(signal.SIGINT, signal.SIG_DFL)

# The server takes about half a second to install its signal handlers (`kvstore.server.daemon`).
# Block SIGHUP until then, so that logrotate cannot kill a starting process.
if sys.argv[1:2] == ["serve"]:
    signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGHUP,))
