"""Runs the command lines of etcd's and Kubernetes' operations guides with `kvstore`.

The same tables run with etcd's own tools if `etcdutl` of version 3.7 or later is on the PATH, which
shows that they are what those tools accept.
"""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from kvstore.server.config import build_config
from kvstore.server.settings import UsageError, read_settings
from tests.support.certificates import CertificateAuthority
from tests.support.cli_output import Output, run
from tests.support.ports import free_ports
from tests.support.servers import KVSTORE, Server, make_cluster
from tests.support.time_limits import within_s

pytestmark = [pytest.mark.integration, pytest.mark.compat]

ADDRESSES = (
    ":{port}",
    "http://:{port}",
    "localhost:{port}",
    "[127.0.0.1]:{port}",
    "HTTP://127.0.0.1:{port}",
    "http://127.0.0.1:{port}/",
    "127.0.0.1:{port},",
    '"127.0.0.1:{port}"',
    "unix:localhost:{port}",
    "unix://localhost:{port}",
    "unix:{directory}/localhost:{port}",
    "unix://{directory}/localhost:{port}",
)

# Each step is a command line and a pattern that its output must contain. Named groups become
# variables of the later steps.
KEYS = (
    ("etcdctl put foo bar", "OK"),
    ("etcdctl put foo1 'bar 1'", "OK"),
    ("etcdctl put foo3 bar3", "OK"),
    ("etcdctl get foo --hex", r"^\\x66\\x6f\\x6f\n"),
    ("etcdctl get foo --print-value-only", "^bar\n$"),
    ("etcdctl get foo foo3", "^foo\nbar\nfoo1\nbar 1\n$"),
    ("etcdctl get --prefix --limit=2 foo", "^foo\nbar\nfoo1\nbar 1\n$"),
    ("etcdctl get --stream --prefix foo", "^foo\nbar\nfoo1\nbar 1\nfoo3\nbar3\n$"),
    ("etcdctl get foo --prefix --keys-only --limit=2", "^foo\n\nfoo1\n\n$"),
    ("etcdctl get --from-key foo2", "^foo3\nbar3\n$"),
    ("etcdctl get foo -w=json", r'"mod_revision":(?P<revision>\d+)'),
    ("etcdctl get --prefix --rev={revision} foo", "^foo\nbar\n$"),
    ("etcdctl --rev {revision} --prefix=true get foo", "^foo\nbar\n$"),
    ("etcdctl --insecure-transport get foo", "^foo\nbar\n$"),
    ("etcdctl del --prev-kv foo3", "^1\nfoo3\nbar3\n$"),
    ("etcdctl del foo1 foo9", "^1\n$"),
    ("etcdctl del --from-key foo2", "^0\n$"),
    ("etcdctl del foo --prefix", "^1\n$"),
    ("etcdctl lease grant 300", r"lease (?P<lease>\w+) granted"),
    ("etcdctl put --lease={lease} foo bar", "OK"),
    ("etcdctl lease timetolive --keys {lease}", r"attached keys\(\[foo\]\)"),
    ("etcdctl lease --once=true keep-alive {lease}", r"keepalived with TTL\(300\)"),
    ("etcdctl lease revoke {lease}", "revoked"),
    ("etcdctl lock mutex1 true", "^$"),
    ("etcdctl txn --help", "--interactive"),
)
MAINTENANCE = (
    ("etcdctl -h", "snapshot"),
    ("etcdctl version", "API version: 3"),
    ("etcdctl put key value", "OK"),
    ("etcdctl --endpoints=:{port} endpoint status --write-out=json", r'"revision":(?P<rev>\d+)'),
    ("etcdctl compact {rev}", "compacted revision"),
    ("etcdctl defrag --cluster", "Finished defragmenting"),
    ("etcdctl alarm list", "^$"),
    ("etcdctl alarm disarm", "^$"),
    ("etcdctl --write-out=table endpoint status", "IS LEADER"),
    ("etcdctl endpoint health --endpoints=localhost:{port},127.0.0.1:{port}", "is healthy"),
    ("etcdctl endpoint --cluster health", "is healthy"),
    ("etcdctl --cluster=true endpoint hashkv --write-out=table", "HASH"),
    ("etcdctl member list -wtable", "PEER ADDRS"),
    ("etcdctl member add m4 --peer-urls=http://127.0.0.1:{peer} --learner", r"r +(?P<id>\w+) add"),
    ("etcdctl --peer-urls http://localhost:{peer} member update {id}", "updated"),
    ("etcdctl member remove {id}", "removed"),
)
RECOVERY = (
    ("etcdctl --endpoints 127.0.0.1:{port} snapshot save snapshot.db", "Snapshot saved"),
    ("etcdutl --write-out=table snapshot status snapshot.db", "TOTAL KEYS"),
    ("etcdutl snapshot status snapshot.db -w table", "TOTAL KEYS"),
    ("etcdutl --data-dir first snapshot restore snapshot.db", "first"),
    ("etcdutl snapshot --data-dir second restore snapshot.db", "second"),
    (
        (
            "etcdutl snapshot restore snapshot.db --bump-revision 1000000000 --mark-compacted "
            "--data-dir third"
        ),
        "third",
    ),
    (
        (
            "etcdutl snapshot restore snapshot.db --name m1 --data-dir m1.etcd "
            "--initial-cluster m1=http://127.0.0.1:{peer},m2=http://127.0.0.2:{peer} "
            "--initial-cluster-token cluster-1 --initial-advertise-peer-urls http://127.0.0.1:{peer}"
        ),
        "m1.etcd",
    ),
    ("etcdutl defrag --data-dir first", ""),
)
AUTHENTICATION = (
    ("etcdctl user add root:secret", "User root created"),
    ("etcdctl role add root", "Role root created"),
    ("etcdctl user grant-role root root", "granted"),
    ("etcdctl user add service --no-password", "created"),
    ("etcdctl user add ann:123", "created"),
    ("etcdctl role add reader", "created"),
    ("etcdctl role grant-permission reader --prefix=true readwrite /pub/", "updated"),
    ("etcdctl role grant-permission reader readwrite key1 key5", "updated"),
    ("etcdctl role grant-permission reader read /foo", "updated"),
    ("etcdctl role revoke-permission reader /foo", "revoked"),
    ("etcdctl role get reader", r"\[key1, key5\)"),
    ("etcdctl user grant-role ann reader", "granted"),
    ("etcdctl user get ann", "Roles: reader"),
    ("etcdctl auth enable", "Authentication Enabled"),
    ("etcdctl --user=ann:123 put /pub/a b", "OK"),
    ("etcdctl --user ann --password 123 get /pub/a", "^/pub/a\nb\n$"),
    ("etcdctl --user root:secret auth disable", "Authentication Disabled"),
    ("etcdctl user revoke-role ann reader", "revoked"),
    ("etcdctl user delete ann", "deleted"),
    ("etcdctl role delete reader", "deleted"),
    ("etcdctl user list", "^root\nservice\n$"),
    ("etcdctl role list", "^root\n$"),
)

_MEMBER = (
    "--name infra0 --initial-advertise-peer-urls {0}://127.0.0.1:2380 "
    "--listen-peer-urls {0}://127.0.0.1:2380 --advertise-client-urls {0}://127.0.0.1:2379 "
    "--listen-client-urls {0}://127.0.0.2:2379,{0}://127.0.0.1:2379 --initial-cluster-state new "
    "--initial-cluster infra0={0}://127.0.0.1:2380,infra1={0}://127.0.0.3:2380 "
)
SERVERS = (
    _MEMBER.format("http") + "--initial-cluster-token cluster-1 --data-dir=data.etcd",
    _MEMBER.format("https") + "--auto-tls --peer-auto-tls",
    _MEMBER.format("https") + "--client-cert-auth --trusted-ca-file=ca.crt --cert-file=a.crt "
    "--key-file=a.key --peer-client-cert-auth --peer-trusted-ca-file=ca.crt --peer-cert-file=b.crt "
    "--peer-key-file=b.key --peer-cert-allowed-cn etcd.local "
    "--cipher-suites TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
    "--listen-client-urls=http://0.0.0.0:2379 --advertise-client-urls=http://127.0.0.1:2379",
    "--auto-compaction-retention=1h",
    "--auto-compaction-mode=revision --auto-compaction-retention=1000",
    "--quota-backend-bytes=16777216 --snapshot-count=5000",
    "--heartbeat-interval=100 --election-timeout=500",
)


@dataclass
class Site:
    """A running member, and the tools that belong to it."""

    server: Server
    etcd_tools: Path | None

    def run(self, line: str) -> Output:
        tool, *words = shlex.split(line)
        if self.etcd_tools is None:
            return run(*words)
        done = subprocess.run(
            [self.etcd_tools / tool, *words], capture_output=True, timeout=within_s(20)
        )
        return Output(done.returncode, done.stdout, done.stderr.decode())


def etcd_tools() -> dict[str, Path]:
    """Returns the directory of etcd's tools under their name, if they are recent enough."""
    if etcdutl := shutil.which("etcdutl"):
        version = subprocess.check_output([etcdutl, "version"], text=True)
        if tuple(map(int, re.findall(r"\d+", version)[:2])) >= (3, 7):
            return {"etcd": Path(etcdutl).parent}
    return {}


TOOLS = {"kvstore": None, **etcd_tools()}


@pytest.fixture(params=TOOLS)
def site(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    tools = TOOLS[request.param]
    # The path of a Unix socket must be short.
    with tempfile.TemporaryDirectory() as name:
        argv = KVSTORE if tools is None else (str(tools / "etcd"),)
        cluster = make_cluster(Path(name), argv=argv, extra=["--bcrypt-cost=4"])
        (server,) = cluster.servers
        monkeypatch.chdir(name)
        monkeypatch.setenv("ETCDCTL_COMMAND_TIMEOUT", "60s")
        yield Site(server, tools)
        cluster.close()


@pytest.mark.parametrize(
    "steps",
    [KEYS, MAINTENANCE, RECOVERY, AUTHENTICATION],
    ids=["keys", "maintenance", "recovery", "authentication"],
)
def test_command_lines(
    site: Site, steps: tuple[tuple[str, str], ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    site.server.start()
    variables = {"port": str(site.server.client_port), "peer": str(free_ports(1)[0])}
    for line, pattern in steps:
        with monkeypatch.context() as patch:
            if "--endpoints" not in line:  # etcdctl rejects the flag together with its variable.
                patch.setenv("ETCDCTL_ENDPOINTS", site.server.endpoint)
            output = site.run(line.format(**variables))
        assert output.code == 0, (line, output)
        found = re.search(pattern, output.stdout.decode()) or (
            output.stderr and re.search(pattern, output.stderr)
        )
        assert found, (line, output)
        variables |= found.groupdict()


def test_addresses(site: Site) -> None:
    port = site.server.client_port
    site.server.extra += (f"--listen-client-urls=http://127.0.0.1:{port},unix://localhost:{port}",)
    site.server.start()
    for form in ADDRESSES:
        address = shlex.quote(form.format(port=port, directory=site.server.directory))
        output = site.run(f"etcdctl --endpoints={address} put key value")
        assert output.stdout == b"OK\n", (form, output)


def test_addresses_with_tls(site: Site) -> None:
    authority = CertificateAuthority(site.server.directory / "pki", "ca")
    own, port = authority.issue("member", ["127.0.0.1", "localhost"]), site.server.client_port
    site.server.extra += (
        *(f"--{each}-client-urls=https://127.0.0.1:{port}" for each in ("listen", "advertise")),
        *(f"--cert-file={own.cert}", f"--key-file={own.key}"),
        *(f"--trusted-ca-file={authority.file}", "--client-cert-auth"),
    )
    site.server.start()
    addresses = [f"127.0.0.1:{port}", f"https://127.0.0.1:{port}"]
    if site.etcd_tools is None:  # Many guides have this form, which etcdctl 3.7 no longer parses.
        addresses.append(f"https://[127.0.0.1]:{port}")
    for address in addresses:
        flags = f"--cert={own.cert} --key={own.key} --cacert={authority.file}"
        output = site.run(f"etcdctl --endpoints {address} {flags} member list")
        assert b"started" in output.stdout, (address, output)


@pytest.mark.parametrize("line", SERVERS, ids=range(len(SERVERS)))
def test_server_flags_are_accepted_and_take_effect(line: str) -> None:
    config = build_config(read_settings(line.split(), {}))
    assert [note for note in config.notes if "no effect" in note] == []


@pytest.mark.parametrize(
    "line",
    [
        "--discovery http://127.0.0.1:2379/v2/keys/discovery/1",
        "--discovery-srv localhost",
        "--discovery-token 1 --discovery-endpoints 127.0.0.1:2379 --discovery-cacert ca.crt",
    ],
)
def test_discovery_is_rejected_with_the_alternative(line: str) -> None:
    with pytest.raises(UsageError, match="list the members in --initial-cluster"):
        read_settings(line.split(), {})
