"""A file that cannot be reached is not taken for a missing one."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import CliRunner

from kvstore.agent.kubernetes.access import load_access
from kvstore.base.paths import exists
from kvstore.cli.check import check
from kvstore.extensions.consul.local_agent.state import state_of_consul
from kvstore.server.exits import ServerStopError
from kvstore.server.local import make_secrets_keys
from kvstore.server.startup import prepare_directory
from kvstore.store.storage.disk import OsDisk
from kvstore.store.storage.errors import DiskError

CAUSE = os.strerror(errno.ELOOP)


@pytest.fixture
def unreachable(tmp_path: Path) -> Path:
    """A link to itself. Unlike a denied permission, it also stops root."""
    path = tmp_path / "loop"
    path.symlink_to(path)
    return path


def test_only_a_missing_file_does_not_exist(tmp_path: Path) -> None:
    (file := tmp_path / "file").touch()
    assert exists(tmp_path) and exists(file)
    assert not exists(tmp_path / "missing") and not exists(file / "missing")


@pytest.mark.parametrize(
    "use",
    [
        exists,
        OsDisk().exists,
        make_secrets_keys,
        lambda path: state_of_consul(path, {}, ()),
        lambda path: load_access("", "", {"KUBECONFIG": str(path)}),
    ],
)
def test_the_error_is_raised(use: Callable[[Path], object], unreachable: Path) -> None:
    with pytest.raises((OSError, DiskError), match=CAUSE):
        use(unreachable)


def test_commands_name_the_cause(tmp_path: Path, unreachable: Path) -> None:
    (tmp_path / "member").symlink_to(unreachable)
    flag = f"--data-dir={tmp_path}"
    with pytest.raises(ServerStopError, match=CAUSE):
        prepare_directory(tmp_path, None)
    assert CAUSE in CliRunner().invoke(check, [flag]).output
