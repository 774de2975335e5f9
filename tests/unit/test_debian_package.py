"""Tests the modes in release artifacts, and the Debian maintainer scripts against stand-ins."""

from __future__ import annotations

import io
import os
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from kvstore.server.config import build_config
from kvstore.server.settings import read_settings
from tests.support.builds import ROOT
from tests.support.tools import require


def copy_checkout(target: Path, umask: int, *names: str) -> None:
    """Copies files with the modes that they would have in a clone made with `umask`."""
    for name in names:
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        copy = shutil.copytree if (ROOT / name).is_dir() else shutil.copy
        copy(ROOT / name, target / name)
    apply_umask(target, umask)


def apply_umask(directory: Path, umask: int) -> None:
    for path in (directory, *directory.rglob("*")):
        path.chmod((0o777 if path.stat().st_mode & 0o100 else 0o666) & ~umask)


def modes(archive: bytes) -> dict[str, int]:
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        return {each.name: each.mode for each in tar if not each.issym()}


def build_package(directory: Path, umask: int) -> dict[str, int]:
    """Runs scripts/deb on a small archive, and returns the modes in the package."""
    content = directory / "content"
    (content / "licenses").mkdir(parents=True)
    (content / "licenses" / "python").write_text("GLIBC_2.36")
    (content / "bin").mkdir()
    (content / "bin" / "python3").write_text("GLIBC_2.36")
    shutil.copy(ROOT / "packaging" / "kvstore", content / "bin")
    copy_checkout(directory, umask, "scripts/deb", "packaging/debian", "LICENSE")
    archive = directory / "kvstore-1.0-linux.tar.gz"
    with tarfile.open(archive, "w:gz") as tar:
        tar.add(content, "kvstore")
    package = subprocess.check_output([directory / "scripts/deb", archive], umask=umask).strip()
    result = {"package": os.stat(package).st_mode & 0o777}
    for part in ("--ctrl-tarfile", "--fsys-tarfile"):
        result |= modes(subprocess.check_output(["dpkg-deb", part, package]))
    return result


def test_package_modes_do_not_depend_on_the_umask(tmp_path: Path) -> None:
    require("dpkg-deb")
    strict = build_package(tmp_path / "strict", 0o077)
    assert strict == build_package(tmp_path / "loose", 0o000)
    assert set(strict.values()) == {0o644, 0o755}
    assert strict["./usr/lib/kvstore/bin/kvstore"] == strict["./postinst"] == 0o755


@pytest.mark.slow
def test_source_archive_modes_do_not_depend_on_the_umask(tmp_path: Path) -> None:
    names = "pyproject.toml setup.py README.md LICENSE raft kvstore scripts/build_backend.py"
    copy_checkout(tmp_path, 0o077, *names.split())
    code = "import sys; sys.path[0] = 'scripts'; import build_backend as b; b.build_sdist('dist')"
    subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, umask=0o077)
    (archive,) = (tmp_path / "dist").iterdir()
    assert set(modes(archive.read_bytes()).values()) == {0o644, 0o755}


class Host:
    """A directory in which the maintainer scripts find stand-ins for every command that changes
    the system. deb-systemd-invoke is the real one."""

    def __init__(self, root: Path, *, policy: int | None = None, running: bool = True) -> None:
        self._root = root
        for name in ("bin", "usr/sbin", "run/systemd/system", "etc/default"):
            (root / name).mkdir(parents=True)
        (root / "bin/deb-systemd-invoke").symlink_to(require("deb-systemd-invoke"))
        record = f'echo "${{0##*/}} $*" >>{root}/calls'
        for name in ("install", "rm", "useradd", "userdel"):
            self._write(f"bin/{name}", record)
        self._write("bin/getent", "exit 0")
        queries = f"*is-active*) exit {0 if running else 3};; *is-enabled*) echo enabled;;"
        self._write("bin/systemctl", f'case "$*" in {queries} *) {record};; esac')
        if policy is not None:
            self._write("usr/sbin/policy-rc.d", f"exit {policy}")

    def _write(self, name: str, body: str) -> None:
        (self._root / name).write_text(f"#!/bin/sh\n{body}\n")
        (self._root / name).chmod(0o755)

    def run(self, script: str, *arguments: str, code: int = 0) -> set[str]:
        """Returns the words of the commands that the script ran."""
        text = (ROOT / "packaging/debian" / script).read_text()
        for path in ("/run/systemd", "/var/lib", "/etc/default"):
            text = text.replace(path, f"{self._root}{path}")
        calls = self._root / "calls"
        calls.write_text("")
        variables = {"PATH": f"{self._root}/bin", "DPKG_ROOT": str(self._root)}
        done = subprocess.run(["/bin/sh", "-c", text, script, *arguments], env=variables)
        assert done.returncode == code
        return set(calls.read_text().split())


@pytest.mark.parametrize(("policy", "allowed"), [(None, True), (0, True), (101, False)])
def test_scripts_obey_the_policy(tmp_path: Path, policy: int | None, allowed: bool) -> None:
    host = Host(tmp_path, policy=policy)
    assert any("restart" in word for word in host.run("postinst", "configure", "0.1")) == allowed
    removal = host.run("prerm", "remove")
    assert bool({"stop", "--now"} & removal) == allowed
    assert "disable" in removal
    assert host.run("prerm", "upgrade", "0.3") == set()


def test_scripts_never_start_a_stopped_member(tmp_path: Path) -> None:
    host = Host(tmp_path, running=False)
    for previous in ("", "0.1"):
        assert not {"start", "restart"} & host.run("postinst", "configure", previous)


@pytest.mark.parametrize(("exists", "flag"), [("true", "--gid=kvstore"), ("false", "--user-group")])
def test_a_new_user_joins_an_existing_group(tmp_path: Path, exists: str, flag: str) -> None:
    host = Host(tmp_path)
    (tmp_path / "bin/getent").write_text(f'#!/bin/sh\n[ "$1" = group ] && {exists}\n')
    assert host.run("postinst", "configure", "") & {"--gid=kvstore", "--user-group"} == {flag}


def test_purge_keeps_the_data_of_a_running_member(tmp_path: Path) -> None:
    assert not {"rm", "userdel"} & Host(tmp_path / "a").run("postrm", "purge", code=1)
    assert {"rm", "userdel"} <= Host(tmp_path / "b", running=False).run("postrm", "purge")


@pytest.mark.parametrize(("previous", "has_data"), [("", False), ("1.1.0", True), ("", True)])
def test_every_installation_compacts_by_size(tmp_path, previous, has_data) -> None:
    host, file = Host(tmp_path), tmp_path / "etc/default/kvstore"
    if has_data:
        (tmp_path / "var/lib/kvstore/data").mkdir(parents=True)
    host.run("postinst", "configure", previous)
    lines = file.read_text().splitlines() if file.exists() else []
    variables = dict(line.split("=") for line in lines if not line.startswith("#"))
    settings = read_settings([f"--config-file={ROOT}/packaging/debian/kvstore.yaml"], variables)
    assert build_config(settings).member.auto_compaction_quota_percent == 100
    unit = (ROOT / "packaging/debian/kvstore.service").read_text()
    assert "\nEnvironmentFile=-/etc/default/kvstore\n" in unit


def test_the_environment_file_is_never_overwritten_and_is_purged(tmp_path: Path) -> None:
    host, file = Host(tmp_path, running=False), tmp_path / "etc/default/kvstore"
    file.write_text("edited")
    for previous in ("", "1.1.0"):
        host.run("postinst", "configure", previous)
    assert file.read_text() == "edited"
    assert str(file) not in host.run("postrm", "remove")
    assert str(file) in host.run("postrm", "purge")
