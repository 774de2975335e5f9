"""Starts both servers and runs a workload against them."""

from __future__ import annotations

import importlib
import itertools
import random
import socket
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

from tests.compat.consul_differential.pair import DifferenceError, Pair, Side
from tests.support.consul.real import ANONYMOUS, MANAGEMENT_TOKEN, real_consul, with_acls
from tests.support.consul.registries import enable_authentication
from tests.support.ports import free_ports
from tests.support.servers import READY, make_cluster
from tests.support.time_limits import until

WORKLOADS = sorted(
    path.stem.removesuffix("_workload") for path in Path(__file__).parent.glob("*_workload.py")
)


@contextmanager
def running_pair(
    binary: str,
    directory: Path,
    member_flags: Sequence[str] = (),
    consul_config: Mapping[str, object] | None = None,
) -> Iterator[Pair]:
    """Runs a real Consul and a single kvstore member, both empty.

    If Consul has ACLs, the member has authentication, and both sides use a management token.
    """
    http, dns = free_ports(2)
    flags = (f"--listen-consul=127.0.0.1:{http}", f"--listen-dns=127.0.0.1:{dns}", *member_flags)
    with (
        real_consul(binary, directory / "consul", consul_config) as consul,
        make_cluster(directory / "kvstore", extra=flags) as cluster,
        closing(Side("Consul", consul.http_port, consul.dns_port)) as expected,
        closing(Side("kvstore", http, dns)) as actual,
    ):
        (member,) = cluster.servers
        until(lambda: READY in member.log() and _listens(http), "the member's Consul API")
        if "acl" in (consul_config or {}):
            expected.token, actual.token = MANAGEMENT_TOKEN, enable_authentication(cluster)
        yield Pair(expected, actual)


def _use_client_token(side: Side) -> None:
    """Switches to a token whose rules allow all data. DNS has no token, and may read it."""
    kinds = ("agent", "event", "key", "node", "query", "service", "session")
    for level, path in (("read", f"/v1/acl/token/{ANONYMOUS}"), ("write", "/v1/acl/token")):
        rules = "".join(f'{kind}_prefix "" {{ policy = "{level}" }}\n' for kind in kinds)
        # Only this rule shows the queries that have no name.
        policy = {"Name": level, "Rules": f'{rules}acl = "{level}"'}
        side.request("PUT", "/v1/acl/policy", policy)
        token = side.request("PUT", path, {"Policies": [{"Name": level}]})
        assert token.status == 200, token
    side.token = token.data["SecretID"]


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def run(
    binary: str, directory: Path, workload: str, operations: int, seed: int, *, acls: bool = False
) -> Counter[str]:
    """Returns the number of operations of each kind. Raises at the first difference."""
    module = importlib.import_module(f"{__package__}.{workload}_workload")
    flags, config = getattr(module, "MEMBER_FLAGS", ()), getattr(module, "CONSUL_CONFIG", None)
    counts: Counter[str] = Counter()
    if acls := acls and "acl" not in (config or {}):
        config = {**(config or {}), **with_acls()}
        flags = (*flags, "--dns-user=root")
    with running_pair(binary, directory, flags, config) as pair:
        for side in pair.sides if acls else ():
            _use_client_token(side)
        try:
            for kind in itertools.islice(module.operations(pair, random.Random(seed)), operations):
                counts[kind] += 1
        except DifferenceError as error:
            heading = f"workload {workload}, seed {seed}, operation {counts.total() + 1}"
            parts = (heading, *pair.history, str(error), *getattr(error, "__notes__", ()))
            raise DifferenceError("\n".join(parts)) from None
    return counts
