"""`python -m tests.support.preloading.preloaded_python SOCKET SCRIPT …` runs a script with that
preloader.

It fails if the script leaves a process running, which the preloader would otherwise kill unnoticed.
"""

from __future__ import annotations

import os
import runpy
import subprocess
import sys

from tests.support import builds
from tests.support.preloading import preloaded

if __name__ == "__main__":
    os.environ["PYTHONPATH"] = str(builds.ROOT)  # the examples start their commands with this
    started: list[subprocess.Popen] = []
    preloaded.observers.append(started.append)
    preloaded.share(sys.argv[1])
    del sys.argv[:2]
    runpy.run_path(sys.argv[0], run_name="__main__")
    running = [each.args for each in started if each.poll() is None]
    assert not running, f"the script left processes running: {running}"
