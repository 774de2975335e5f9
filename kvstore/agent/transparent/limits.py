"""Addresses, ports and times of programs that know nothing of their sidecar."""

from __future__ import annotations

from ipaddress import ip_network
from typing import Final

__all__ = (
    "ANSWER_TTL_S",
    "CALL_LOOK_S",
    "CALL_S",
    "GROUP",
    "GUARD_POLL_S",
    "KNOWN_S",
    "LISTEN_PORT",
    "LOOK_S",
    "NAMES_MAX",
    "NAME_PORT",
    "NAME_SERVER",
    "PORTS_MAX",
    "QUESTION_S",
    "SETUP_S",
    "VIRTUAL",
)

VIRTUAL: Final = ip_network("240.240.0.0/16")
"""Each host that the program calls has an address in this network, which nobody uses (as with
Istio)."""
LISTEN_PORT: Final = 15_001
"""Connections of the program come to this port of its own network. The program cannot have it."""
NAME_PORT: Final = 15_053
"""In a network that the agent shares with the program, it answers questions for names here."""
GROUP: Final = 15_001
"""There, the agent and Envoy belong to this group. What they send is not redirected."""
NAME_SERVER: Final = "127.0.0.53"
"""The program asks this address for names, inside its own network."""

SETUP_S: Final = 10.0
"""The network has to be ready after this time."""
GUARD_POLL_S: Final = 1.0
"""The interval at which the agent reads the host's addresses and claimed ports again."""
QUESTION_S: Final = 4.0
"""The machine's name servers have so long to answer. Programs ask again after 5 s."""
ANSWER_TTL_S: Final = 30
"""The program may keep the address of a service for so long. It never changes while it runs."""
KNOWN_S: Final = 5.0
"""After this time the cluster is asked again about a name."""
LOOK_S: Final = 1.0
"""The cluster has so long to say what a name means. If it does not, it is asked again as late."""
CALL_S: Final = 3.0
"""Envoy has so long to take connections to a new service."""
CALL_LOOK_S: Final = 0.005
"""The first pause between two looks whether it does. Each is twice as long as the last."""
NAMES_MAX: Final = 4_096
"""So many names are remembered."""
PORTS_MAX: Final = 1_024
"""The services that a program calls have at most so many ports together, as members take no more
(`CALLS_MAX` of `kvstore.mesh.envoy`)."""
