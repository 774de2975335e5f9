"""Generates the addresses, routes and nftables rules for transparent interception. Performs no I/O.

A dedicated namespace has only the loopback device, and every address is routed to it. The rules
then dispatch each TCP connection by its destination:

    one of the application's own ports            the application (or connection refused)
    an address bound exactly in this namespace    that socket
    one of the host's addresses                   a wildcard listener in this namespace
    anything else                                 Envoy

Envoy connects from the host's network, so the chain `host` rejects connections to the host's ports
that are private or not listed (`kvstore.extensions.mesh.agent.transparent.port_firewall`). It sees
every packet for Envoy, not only the first, so a connection that was opened before a port became
private is reset too.

Only TCP is redirected. Other traffic to remote addresses is rejected, so the application gets an
error instead of a timeout. DNS queries go to the agent regardless of their destination, because an
application may ignore resolv.conf, and replacing the host's resolv.conf removes the bind mount.

In a shared namespace, only TCP to other hosts and DNS queries to the servers in resolv.conf are
redirected. Other DNS queries pass, because Docker's embedded DNS server sends its own from inside
the container's namespace. Inbound connections are redirected to the sidecar's port. The
interception port rejects direct connections, which Envoy would otherwise forward to itself in a
loop. All other inbound IPv4 and IPv6 traffic is rejected, except for responses, ICMP and explicitly
opened ports.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from kvstore.agent.config import OpenPort
from kvstore.extensions.mesh.agent.envoy.port_claims import SIDECAR_ADDRESSES, HostPorts
from kvstore.extensions.mesh.agent.transparent.limits import (
    DNS_PORT,
    GROUP,
    LISTEN_PORT,
    NAME_SERVER,
    VIRTUAL,
)

_DNS_REDIRECT: Final = f"dnat ip to {NAME_SERVER}:53"
_RESET: Final = "meta l4proto tcp reject with tcp reset"
_ALWAYS_LOCAL: Final = ("0.0.0.0/32", "127.0.0.0/8", "::/128", "::1/128", "::ffff:0:0/96")
"""Networks that can reach the host without an entry in its routing table."""


class NamespaceConfig(NamedTuple):
    """The addresses and ports of an application's namespace."""

    addresses: tuple[str, ...]
    """The host's non-loopback addresses, which are also assigned in the namespace."""
    ports: tuple[int, ...]
    """The application's ports."""

    def of(self, version: int) -> list[str]:
        """Returns the addresses of one IP version."""
        return [each for each in self.addresses if (":" in each) is (version == 6)]


def commands(namespace: NamespaceConfig) -> list[Sequence[str]]:
    """Returns the commands that configure the namespace.

    An IPv6 route is added only if the host has one, because applications prefer IPv6 and would not
    fall back.
    """
    lines = ["ip link set lo up"]
    lines += [f"ip address add {each}/32 dev lo" for each in namespace.of(4)]
    lines += [f"ip -6 address add {each}/128 dev lo nodad" for each in namespace.of(6)]
    lines.append(f"ip route add local 0.0.0.0/0 dev lo{_source(namespace.of(4))}")
    if namespace.of(6):
        lines.append(f"ip -6 route add local ::/0 dev lo{_source(namespace.of(6))}")
    return [each.split() for each in lines]


def _source(addresses: Sequence[str]) -> str:
    return f" src {addresses[0]}" if addresses else ""


def rules(namespace: NamespaceConfig) -> str:
    """Returns the ruleset for `nft -f`."""
    ipv4 = f"ip daddr {_set(('127.0.0.0/8', *namespace.of(4)))}"
    ipv6 = f"ip6 daddr {_set(('::1', *namespace.of(6)))}"
    ports = f"tcp dport {_set(namespace.ports)}"
    names = (
        "" if 53 in namespace.ports else f"meta l4proto {{ tcp, udp }} th dport 53 {_DNS_REDIRECT}"
    )
    return f"""\
table inet kvstore {{
  chain prerouting {{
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
  chain input {{
    type filter hook input priority filter
    meta l4proto tcp socket transparent 1 jump host
  }}
  chain dns_output {{
    type nat hook output priority -100
    {names}
  }}
  chain output {{
    type filter hook output priority filter
    meta l4proto tcp accept
    {ipv4} accept
    {ipv6} accept
    reject
  }}
}}
"""


def host_rules(local: Iterable[str], ports: HostPorts, allowed: Collection[int]) -> str:
    """Returns a script that replaces the chain `host` atomically. `local` are the host's networks.
    Only the `allowed` ports of the host that are not private stay reachable."""
    networks = [ipaddress.ip_network(each) for each in (*_ALWAYS_LOCAL, *local)]
    ipv4 = ipaddress.collapse_addresses(n for n in networks if isinstance(n, ipaddress.IPv4Network))
    ipv6 = ipaddress.collapse_addresses(n for n in networks if isinstance(n, ipaddress.IPv6Network))
    hosts = (f"ip daddr {_set(ipv4)}", f"ip6 daddr {_set(ipv6)}")
    first, last = SIDECAR_ADDRESSES
    lines = [f"ip daddr {first}-{last} {_RESET}"]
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
    """Returns the commands for a shared namespace. Virtual addresses get a route even if there is
    no default route."""
    return [f"ip route replace local {VIRTUAL} dev lo".split()]


def shared_rules(
    inbound: Mapping[int, int], servers: Iterable[str], open_ports: Iterable[OpenPort] = ()
) -> str:
    """Returns the ruleset for a shared namespace, for `nft -f`.

    It replaces any earlier one and has priority over the rules of container engines. `servers` are
    the name servers in resolv.conf. `open_ports` accept traffic from other hosts, after any
    redirection.
    """
    server_set = _set([each for each in servers if ":" not in each] or ["127.0.0.1"])
    redirects = "\n    ".join(
        f'iifname != "lo" tcp dport {port} redirect to :{sidecar}'
        for port, sidecar in inbound.items()
    )
    accepted = "\n    ".join(map(_accept, open_ports))
    return f"""\
table inet kvstore
delete table inet kvstore
table inet kvstore {{
  chain prerouting {{
    type nat hook prerouting priority -110
    {redirects}
  }}
  chain output {{
    type nat hook output priority -110
    meta skgid {GROUP} accept
    ip daddr {server_set} meta l4proto {{ tcp, udp }} th dport 53 redirect to :{DNS_PORT}
    ip daddr {VIRTUAL} meta l4proto tcp redirect to :{LISTEN_PORT}
    fib daddr type local accept
    meta l4proto tcp redirect to :{LISTEN_PORT}
  }}
  chain input {{
    type filter hook input priority filter
    tcp dport {LISTEN_PORT} ct status & dnat == 0 reject with tcp reset
    iifname "lo" accept
    meta l4proto {{ icmp, icmpv6 }} accept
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
