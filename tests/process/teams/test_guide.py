"""Runs the commands of the page "Add a team" on a real member."""

import re
import subprocess

import pytest

from tests.support.builds import ROOT, environment
from tests.support.preloading.preloaded import shell_command
from tests.support.servers import make_cluster

pytestmark = [pytest.mark.process, pytest.mark.integration]


def test_commands_of_the_guide(tmp_path):
    page = (ROOT / "docs/how-to/add-a-team.md").read_text()
    create, work, rotate, allow, revoke = re.findall(r"^```sh\n(.*?)^```", page, re.M | re.S)
    assert len(create.splitlines()) <= 4
    (tmp_path / "root.password").write_text("secret")
    flags = ("--bcrypt-cost=4", f"--root-password-file={tmp_path}/root.password")

    def run(script, **variables):
        done = subprocess.run(
            ["bash", "-ec", f'kvstore() {{ {shell_command()} "$@"; }}\n{script}'],
            cwd=tmp_path,
            env=environment(KVSTORE_ENDPOINTS=cluster.endpoints, **variables),
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    with make_cluster(tmp_path, extra=flags) as cluster:
        run(create, KVSTORE_USER="root:secret")
        first_token = (tmp_path / "pay.token").read_text()
        assert re.search(r"^namespace +pay .* 1/1000 ", run(work + rotate), re.M)
        token = (tmp_path / "pay.token").read_text()
        assert token != first_token
        team = {"KVSTORE_TOKEN": token.strip()}
        run("kvstore lease grant 600", **team)
        run(create.replace("pay", "shop") + allow + revoke, KVSTORE_USER="root:secret")
        assert "found 1 lease" in run("kvstore lease list", **team), "that of the instance"
