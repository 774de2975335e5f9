"""Says how the network of a program is set up: its addresses, its routes, and its rules. Pure.

The program has the loopback device alone. Every address leads there, so whatever it connects to,
the connection arrives at once, and the rules decide where:

    it is a port of the program itself                      there, or it is refused
    somebody in this network listens at that very address   there
    the address is one of the machine's own                 to who listens there on all addresses
    anything else                                           to Envoy

Envoy connects from the host's network, so the chain `host` rejects connections to the private ports
of other workloads (`kvstore.agent.transparent.host_guard`). It sees every packet for Envoy, not
only the first, so a connection that was opened before a port became private is reset, too.

TCP alone can be redirected. The system refuses everything else to other addresses, so the program
sees an error and does not wait for an answer. Questions for names come to the agent, whatever
server they are for: a program may not care for resolv.conf, and the system uncovers the machine's
when that is replaced.

In a network that the agent shares with the program, everything goes its usual way, but TCP to other
machines, and questions for names to the servers of resolv.conf. Other questions are let through:
Docker's name server asks its own ones from inside the container's network. Connections from others
go to the sidecar's port. The port for redirected connections refuses all others: Envoy would take
the port itself for the place to go to, and call itself without end. All other inbound traffic is
rejected, for both IP versions, except for responses, ICMP and explicitly opened ports.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from kvstore.agent.config import OpenPort
from kvstore.agent.envoy.claims import SIDECAR_ADDRESSES, HostPorts
from kvstore.agent.transparent.limits import (
    GROUP,
    LISTEN_PORT,
    NAME_PORT,
    NAME_SERVER,
    VIRTUAL,
)

__all__ = ("Own", "commands", "host_rules", "rules", "shared_commands", "shared_rules")


_ASKED: Final = f"dnat ip to {NAME_SERVER}:53"
_RESET: Final = "meta l4proto tcp reject with tcp reset"
_ALWAYS_LOCAL: Final = ("0.0.0.0/32", "127.0.0.0/8", "::/128", "::1/128", "::ffff:0:0/96")
"""These can lead to the host without an entry in its routing table."""


class Own(NamedTuple):
    """The properties of the program's network."""

    addresses: tuple[str, ...]
    """The machine's addresses, without loopback. The program sees them as its own."""
    ports: tuple[int, ...]
    """The ports of the program."""

    def of(self, version: int) -> list[str]:
        """Returns its addresses of one version of IP."""
        return [each for each in self.addresses if (":" in each) is (version == 6)]


def commands(own: Own) -> list[Sequence[str]]:
    """Returns the commands that bring up the network. There is a way to addresses of IPv6 only if
    the machine has one, too: programs prefer them, and would not try the others."""
    found = ["ip link set lo up"]
    found += [f"ip address add {each}/32 dev lo" for each in own.of(4)]
    found += [f"ip -6 address add {each}/128 dev lo nodad" for each in own.of(6)]
    found.append(f"ip route add local 0.0.0.0/0 dev lo{_source(own.of(4))}")
    if own.of(6):
        found.append(f"ip -6 route add local ::/0 dev lo{_source(own.of(6))}")
    return [each.split() for each in found]


def _source(addresses: Sequence[str]) -> str:
    return f" src {addresses[0]}" if addresses else ""


def rules(own: Own) -> str:
    """Returns the rules, for `nft -f`."""
    ipv4 = f"ip daddr {_set(('127.0.0.0/8', *own.of(4)))}"
    ipv6 = f"ip6 daddr {_set(('::1', *own.of(6)))}"
    ports = f"tcp dport {_set(own.ports)}"
    names = "" if 53 in own.ports else f"meta l4proto {{ tcp, udp }} th dport 53 {_ASKED}"
    return f"""\
table inet kvstore {{
  chain arriving {{
    type filter hook prerouting priority mangle
    meta l4proto != tcp accept
    socket wildcard 0 accept
    {ipv4} {ports} accept
    {ipv6} {ports} accept
    {ipv4} socket wildcard 1 accept
    {ipv6} socket wildcard 1 accept
    meta l4proto tcp tproxy to :{LISTEN_PORT} accept
  }}
  chain host {{
  }}
  chain entering {{
    type filter hook input priority filter
    meta l4proto tcp socket transparent 1 jump host
  }}
  chain asking {{
    type nat hook output priority -100
    {names}
  }}
  chain leaving {{
    type filter hook output priority filter
    meta l4proto tcp accept
    {ipv4} accept
    {ipv6} accept
    reject
  }}
}}
"""


def host_rules(local: Iterable[str], ports: HostPorts, allowed: Collection[int] | None) -> str:
    """Returns a script that replaces the chain `host` atomically. `local` are the host's networks.
    Unless `allowed` is None, the host's other ports are rejected, too."""
    networks = [ipaddress.ip_network(each) for each in (*_ALWAYS_LOCAL, *local)]
    ipv4 = ipaddress.collapse_addresses(n for n in networks if isinstance(n, ipaddress.IPv4Network))
    ipv6 = ipaddress.collapse_addresses(n for n in networks if isinstance(n, ipaddress.IPv6Network))
    hosts = (f"ip daddr {_set(ipv4)}", f"ip6 daddr {_set(ipv6)}")
    first, last = SIDECAR_ADDRESSES
    lines = [f"ip daddr {first}-{last} {_RESET}"]
    if allowed is not None:
        others = f" tcp dport != {_set(sorted(allowed))}" if allowed else ""
        lines += (f"{host}{others} {_RESET}" for host in hosts)
    lines += (_accept(OpenPort(port, "tcp", ip)) for ip, port in sorted(ports.public))
    if ports.private:
        lines += (f"{host} tcp dport {_set(sorted(ports.private))} {_RESET}" for host in hosts)
    added = "".join(f"add rule inet kvstore host {line}\n" for line in lines)
    return f"flush chain inet kvstore host\n{added}"


def _accept(port: OpenPort) -> str:
    rule = f"{port.protocol} dport {port.port} accept"
    if not port.ip:
        return rule
    ip = ipaddress.ip_address(port.ip.partition("%")[0])
    if ip.is_unspecified:
        return f"meta nfproto ipv{ip.version} {rule}"
    return f"{'ip6' if ip.version == 6 else 'ip'} daddr {ip} {rule}"


def shared_commands() -> list[Sequence[str]]:
    """Returns the commands for a shared network. There is a way to virtual addresses even if there
    is none to other networks."""
    return [f"ip route replace local {VIRTUAL} dev lo".split()]


def shared_rules(
    inbound: Mapping[int, int], servers: Iterable[str], open_ports: Iterable[OpenPort] = ()
) -> str:
    """Returns the rules for a shared network, for `nft -f`. They take the place of earlier ones,
    and come before those of container engines. `servers` are the name servers of resolv.conf.
    `open_ports` accept traffic from other hosts, after any redirection."""
    asked = _set([each for each in servers if ":" not in each] or ["127.0.0.1"])
    arriving = "\n    ".join(
        f'iifname != "lo" tcp dport {port} redirect to :{sidecar}'
        for port, sidecar in inbound.items()
    )
    accepted = "\n    ".join(map(_accept, open_ports))
    return f"""\
table inet kvstore
delete table inet kvstore
table inet kvstore {{
  chain arriving {{
    type nat hook prerouting priority -110
    {arriving}
  }}
  chain leaving {{
    type nat hook output priority -110
    meta skgid {GROUP} accept
    ip daddr {asked} meta l4proto {{ tcp, udp }} th dport 53 redirect to :{NAME_PORT}
    ip daddr {VIRTUAL} meta l4proto tcp redirect to :{LISTEN_PORT}
    fib daddr type local accept
    meta l4proto tcp redirect to :{LISTEN_PORT}
  }}
  chain entering {{
    type filter hook input priority filter
    tcp dport {LISTEN_PORT} ct status & dnat == 0 reject with tcp reset
    iifname "lo" accept
    meta l4proto {{ icmp, ipv6-icmp }} accept
    ct state established,related accept
    ct state invalid drop
    {accepted}
    {_RESET}
    reject
  }}
}}
"""


def _set(values: Iterable[object]) -> str:
    return f"{{ {', '.join(map(str, values))} }}"
