"""Tests DNS on a wildcard address, on a host whose route to the client uses another interface."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.builds import environment
from tests.support.time_limits import within_s
from tests.support.tools import require

pytestmark = [pytest.mark.integration, pytest.mark.no_pauses("it runs in other networks")]

SERVER = """
import select, socket, sys
from kvstore.base.network.datagrams import DatagramSocket
bound = socket.socket(socket.AF_INET6 if ":" in sys.argv[1] else socket.AF_INET, socket.SOCK_DGRAM)
bound.bind((sys.argv[1], 53))
datagrams = DatagramSocket(bound)
print(flush=True)
assert select.select([bound], [], [], float(sys.argv[2]))[0]
datagrams.send(*datagrams.receive(512))
"""
CLIENT = """
import socket, sys
family, kind, _, _, address = socket.getaddrinfo(sys.argv[1], 53, type=socket.SOCK_DGRAM)[0]
client = socket.socket(family, kind)
client.settimeout(float(sys.argv[3]))
client.bind(socket.getaddrinfo(sys.argv[2], 0)[0][4])
client.connect(address)
client.send(b"query")
print(client.recv(512).decode())
"""
NETWORKS = """
python=$1 server=$2 client=$3 wildcard=$4 destination=$5 source=$6 timeout_s=$7
mount -t tmpfs none /run
ip netns add client
on_client() { ip netns exec client "$@"; }
for number in 0 1; do
  ip link add eth$number type veth peer name eth$number netns client
  for run in env on_client; do
    $run sh -c "echo 2 > /proc/sys/net/ipv4/conf/eth$number/rp_filter"
    $run ip link set eth$number up
  done
  ip address add 10.0.$number.1/24 dev eth$number
  on_client ip address add 10.0.$number.2/24 dev eth$number
  ip address add fd00:$number::1/64 dev eth$number nodad
  on_client ip address add fd00:$number::2/64 dev eth$number nodad
done
ip address add fe80::1/64 dev eth1 nodad
on_client ip address add fe80::2/64 dev eth1 nodad
on_client ip link set lo up
on_client ip address add 192.0.2.1/32 dev lo
on_client ip address add fd00:2::1/128 dev lo
on_client sh -c "echo 1 > /proc/sys/net/ipv4/conf/all/arp_ignore"
on_client sh -c "echo 2 > /proc/sys/net/ipv4/conf/all/arp_announce"
ip route add default via 10.0.0.2
ip -6 route add default via fd00:0::2
"$python" -c "$server" "$wildcard" "$timeout_s" | {
  read -r
  on_client "$python" -c "$client" "$destination" "$source" "$timeout_s"
}
"""
"""The client sends to the address of eth1, but the server's default route uses eth0."""


@pytest.mark.parametrize(
    ("wildcard", "destination", "source"),
    [
        ("0.0.0.0", "10.0.1.1", "192.0.2.1"),
        ("::", "10.0.1.1", "192.0.2.1"),
        ("::", "fd00:1::1", "fd00:2::1"),
        ("::", "fe80::1%eth1", "fe80::2%eth1"),
    ],
)
def test_the_response_follows_the_route(wildcard: str, destination: str, source: str) -> None:
    require("ip")
    unshare = [require("unshare"), "--map-root-user", "--net", "--mount"]
    if subprocess.run([*unshare, "true"], capture_output=True).returncode:
        pytest.skip("cannot create a network namespace")
    arguments = [sys.executable, SERVER, CLIENT, wildcard, destination, source, str(within_s(3))]
    result = subprocess.run(
        [*unshare, "bash", "-ec", NETWORKS, "bash", *arguments],
        env=environment(),
        capture_output=True,
        text=True,
    )
    assert result.stdout == "query\n", result.stderr
