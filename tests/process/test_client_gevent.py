"""The blocking client works in a gunicorn gevent worker."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest

from tests.process.client_cluster import Cluster, cluster_fixture
from tests.support.builds import ROOT, environment

pytestmark = pytest.mark.process
cluster = cluster_fixture(1)


@pytest.mark.parametrize("flags", [[], ["--preload"]], ids=["default", "preload"])
def test_a_gevent_worker_resolves_and_locks(
    cluster: Cluster, flags: list[str], tmp_path: Path
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", "gunicorn", "--worker-class=gevent", *flags]
        command += [f"--bind=fd://{listener.fileno()}", f"--pythonpath={ROOT}/tests/process"]
        server = subprocess.Popen(
            [*command, "--no-control-socket", "gevent_app:application"],
            cwd=tmp_path,
            env={**environment(), "ENDPOINT": cluster.endpoints[0]},
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )
        try:
            url = f"http://127.0.0.1:{listener.getsockname()[1]}/"
            with build_opener(ProxyHandler({})).open(url, timeout=60) as response:
                assert json.load(response) == {"port": 8080, "counter": 30}
            server.terminate()
            assert server.wait(20) == 0  # gunicorn would kill a hung worker only after 30 s
        finally:
            if server.poll() is None:
                os.killpg(server.pid, signal.SIGKILL)
                server.wait()
