"""The blocking client works under gevent, also in a gunicorn worker."""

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

from tests.process.client.client_cluster import Cluster, cluster_fixture
from tests.support.builds import ROOT, environment
from tests.support.sizes import sized

pytestmark = [pytest.mark.integration, pytest.mark.process]
cluster = cluster_fixture(1)


@sized("greenlets", 15, 30)
@pytest.mark.parametrize("flags", [[], ["--preload"]], ids=["default", "preload"])
def test_a_gevent_worker_resolves_and_locks(
    cluster: Cluster, flags: list[str], greenlets: int, tmp_path: Path
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", "gunicorn", "--worker-class=gevent", *flags]
        command += [f"--bind=fd://{listener.fileno()}", f"--pythonpath={ROOT}/tests/process/client"]
        server = subprocess.Popen(
            [*command, "--no-control-socket", "gevent_app:application"],
            cwd=tmp_path,
            env={**environment(), "ENDPOINT": cluster.endpoints[0]},
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )
        try:
            url = f"http://127.0.0.1:{listener.getsockname()[1]}/?{greenlets}"
            with build_opener(ProxyHandler({})).open(url, timeout=60) as response:
                assert json.load(response) == {"port": 8080, "counter": greenlets}
            server.terminate()
            assert server.wait(20) == 0  # gunicorn would kill a hung worker only after 30 s
        finally:
            if server.poll() is None:
                os.killpg(server.pid, signal.SIGKILL)
                server.wait()


_HANDLES_SIGTERM = """
from gevent import monkey
monkey.patch_all()
import signal, sys, time
from kvstore.client import Client
if sys.argv[2] == "3":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))
Client(sys.argv[1]).registry.register("worker", port=8080, handle_sigterm=True, drain=1)
print("registered", flush=True)
time.sleep(120)
"""


@pytest.mark.parametrize("code", [-signal.SIGTERM.value, 3], ids=["default", "own handler"])
def test_sigterm_deregisters_and_then_reaches_the_application(cluster: Cluster, code: int) -> None:
    command = [sys.executable, "-c", _HANDLES_SIGTERM, cluster.endpoints[0], str(code)]
    with subprocess.Popen(command, env=environment(), stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == b"registered\n"
            with cluster.client() as client:
                assert client.registry.get_instances("worker")
                process.terminate()
                assert process.wait(30) == code
                assert not client.registry.get_instances("worker")
        finally:
            process.kill()
