"""`python -m tests.support.preloaded_python SCRIPT …` runs a script with preloaded commands.

It fails if the script leaves a process running, which the preloader's exit would otherwise hide.
"""

from __future__ import annotations

import os
import runpy
import subprocess
import sys

from tests.support import builds, preloaded

if __name__ == "__main__":
    os.environ["PYTHONPATH"] = str(builds.ROOT)  # the examples start their commands with this
    started: list[subprocess.Popen] = []
    preloaded.observers.append(started.append)
    preloaded.install()
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
    running = [each.args for each in started if each.poll() is None]
    assert not running, f"the script left processes running: {running}"
