"""A check with encrypted secrets keeps working in every copy of its instance."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple
from urllib.request import Request, urlopen

import pytest
from click.testing import CliRunner

from kvstore.cli.main import cli
from kvstore.client import Client, users
from kvstore.model.checks.spec import SECRETS_HEADER
from tests.contract.drivers import new_name
from tests.contract.members import Credential, Member, running, single_member
from tests.contract.test_closed_ports import SECRET, application, register_checked
from tests.support.builds import ROOT
from tests.support.in_process.api_data import COMMAND
from tests.support.servers import make_cluster
from tests.support.time_limits import until

pytestmark = pytest.mark.process

FLAGS = ["--bcrypt-cost=4", "--enable-agentless-checks", "--check-allow-cidr=127.0.0.0/8"]
SERVICES = "/kvstore/services/"


class Site(NamedTuple):
    """A member, and a client that can do everything."""

    member: Member
    root: Client
    token: str

    def run(self, *arguments: str) -> str:
        flags = [f"--endpoints={self.member.server.endpoint}", "--command-timeout=60s"]
        result = CliRunner().invoke(cli, [*flags, "--user=root:root", *arguments])
        assert result.exit_code == 0, (result.output, result.exception)
        return result.output

    def versions(self, service: str) -> list[bytes]:
        """Returns every value that the instances of a service have had."""
        prefix = f"{SERVICES}default/{service}/"
        revisions = range(1, self.root.range(prefix).header.revision + 1)
        pages = (self.root.range(prefix, prefix=True, revision=each) for each in revisions)
        return [kv.value for page in pages for kv in page.kvs]


class Source(NamedTuple):
    site: Site
    url: str
    probes: list[str]

    def register(self) -> str:
        """Registers a service whose check has secrets, and returns its name."""
        name = new_name()
        register_checked(self.site.member, Credential(token=self.site.token), name, self.url)
        return name

    def expect_probe_from_copy(self, name: str) -> None:
        """Removes the original, and waits until a copy sends the secrets."""
        self.site.root.delete_prefix(f"{SERVICES}default/{name}/")
        self.probes.clear()
        expected = f"/{name}?key={SECRET} Bearer {SECRET} {SECRET}"
        # One probe of the original may be in flight.
        until(lambda: self.probes.count(expected) > 1, "the copy is checked")


@contextmanager
def site(directory: Path) -> Iterator[Site]:
    with single_member(directory, FLAGS) as member, Client(member.server.endpoint) as client:
        until(lambda: client.range("/kvstore/checkers/", prefix=True).kvs, "the member runs checks")
        for name in ("root", "reader"):
            client.call(users.user_add(name, name))
            client.call(users.role_add(name))
            client.call(users.user_grant_role(name, name))
        client.call(users.role_grant_permission("reader", "/", prefix=True, read=True, write=False))
        token = client.call(users.token_create("root", "root"))
        client.call(users.auth_enable())
        with Client(member.server.endpoint, token=token) as root:
            yield Site(member, root, token)


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Source]:
    probes: list[str] = []
    with application(probes) as url, site(tmp_path_factory.mktemp("source")) as own:
        yield Source(own, url, probes)


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with site(tmp_path_factory.mktemp("target")) as own:
        yield own


@contextmanager
def mirroring(source: Site, target: Site, user: str, name: str, log: Path) -> Iterator[None]:
    command = [*COMMAND, f"--endpoints={source.member.server.endpoint}", f"--user={user}:{user}"]
    command += ["make-mirror", target.member.server.endpoint, "--dest-user=root:root"]
    command += [f"--prefix={SERVICES}default/{name}/"]
    with log.open("w") as output, subprocess.Popen(command, cwd=ROOT, stderr=output) as process:
        try:
            yield
        finally:
            process.kill()


def assert_always_encrypted(site: Site, name: str) -> None:
    versions = site.versions(name)
    assert versions
    for value in versions:
        assert SECRETS_HEADER.encode() in value
        assert SECRET.encode() not in value


def test_a_mirror_encrypts_for_its_destination(
    source: Source, target: Site, tmp_path: Path
) -> None:
    name = source.register()
    with mirroring(source.site, target, "root", name, tmp_path / "log"):
        until(lambda: target.versions(name), "the instance is mirrored")
    source.expect_probe_from_copy(name)
    assert_always_encrypted(target, name)


def test_a_reader_cannot_mirror_secrets(source: Source, target: Site, tmp_path: Path) -> None:
    name, log = source.register(), tmp_path / "log"
    with mirroring(source.site, target, "reader", name, log):
        until(lambda: "grant write permission" in log.read_text(), "the instance is skipped")
    assert target.versions(name) == []


def test_a_prefix_restore_encrypts_for_its_cluster(
    source: Source, target: Site, tmp_path: Path
) -> None:
    name, backup = source.register(), str(tmp_path / "backup.db")
    restore = ("snapshot", "restore-prefix", backup, f"--prefix={SERVICES}default/{name}/")
    source.site.run("snapshot", "save", backup)
    assert "1 created" in target.run(*restore)
    for each in (source.site, target):
        assert "0 created, 0 updated, 0 deleted, 0 skipped" in each.run(*restore)
    source.expect_probe_from_copy(name)
    assert_always_encrypted(target, name)


def test_a_consul_snapshot_is_encrypted_for_its_cluster(source: Source, target: Site) -> None:
    name = source.register()

    def call(site: Site, method: str, body: bytes | None = None) -> bytes:
        url = f"http://127.0.0.1:{site.member.ports['listen-consul']}/v1/snapshot"
        request = Request(url, body, {"X-Consul-Token": site.token}, method=method)
        with urlopen(request) as response:
            return bytes(response.read())

    call(target, "PUT", call(source.site, "GET"))
    source.expect_probe_from_copy(name)
    assert_always_encrypted(target, name)


@pytest.mark.parametrize("flags", [(), ("--without-users",)])
def test_a_restored_cluster_has_the_key(
    source: Source, tmp_path: Path, flags: tuple[str, ...]
) -> None:
    name, backup = source.register(), str(tmp_path / "backup.db")
    cluster = make_cluster(tmp_path, extra=FLAGS)
    (server,) = cluster.servers
    source.site.run("snapshot", "save", backup)
    source.site.run(
        *("snapshot", "restore", backup, f"--data-dir={server.data_dir}", f"--name={server.name}"),
        f"--initial-cluster={server.cluster}",
        f"--initial-advertise-peer-urls={server.peer_url}",
        *flags,
    )
    with running(cluster):
        source.expect_probe_from_copy(name)


def test_an_instance_can_be_read_and_registered_again(source: Source) -> None:
    name, member = source.register(), source.site.member
    path, root = "/kvstore.registry.v1.Registry/", Credential(token=source.site.token)
    request = {"service": {"service": name}, "selection": {"health": "ALL"}}
    (instance,) = member.rpc(path + "GetInstances", root, **request).instances
    instance.mod_revision = 0
    instance.checks[0].http.url += "-again"
    member.rpc(path + "Register", root, instance=instance)
    until(lambda: f"/{name}-again?key={SECRET} Bearer {SECRET} {SECRET}" in source.probes)
    assert_always_encrypted(source.site, name)
