"""etcd's feature gates, with their defaults, their legacy flags and their effect in kvstore."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from difflib import get_close_matches

from kvstore.base.flag import Flag, FlagSupport, FlagType
from kvstore.base.parsing.go_values import BadValueError, parse_bool


@dataclass(frozen=True, slots=True)
class FeatureGate:
    """A feature that `--feature-gates` enables or disables."""

    name: str
    default: bool
    support: FlagSupport
    reason: str
    flag: str = ""
    """The equivalent flag of etcd 3.5, without the leading dashes."""


GATES: Mapping[str, FeatureGate] = {
    gate.name: gate
    for gate in (
        FeatureGate(
            "InitialCorruptCheck",
            False,
            FlagSupport.IMPLEMENTED,
            "compares this member's data hashes with its peers' before serving clients; on a "
            "mismatch the member exits with code 5, unless a majority agrees with it",
            "experimental-initial-corrupt-check",
        ),
        FeatureGate(
            "CompactHashCheck",
            True,
            FlagSupport.IMPLEMENTED,
            "the leader compares the members' data hashes every --compact-hash-check-time "
            "(disabled by default in etcd)",
            "experimental-compact-hash-check-enabled",
        ),
        FeatureGate(
            "StopGRPCServiceOnDefrag",
            False,
            FlagSupport.UNSUPPORTED,
            "the health service does not report defragmentation",
            "experimental-stop-grpc-service-on-defrag",
        ),
        FeatureGate(
            "TxnModeWriteWithSharedBuffer",
            True,
            FlagSupport.IGNORED,
            "there is no shared write buffer; a transaction always reads its own writes",
            "experimental-txn-mode-write-with-shared-buffer",
        ),
        FeatureGate(
            "LeaseCheckpoint",
            True,
            FlagSupport.IMPLEMENTED,
            "the leader replicates the remaining TTL of leases that are not being renewed, so that "
            "a leader change or restart does not reset them (disabled by default in etcd)",
            "experimental-enable-lease-checkpoint",
        ),
        FeatureGate(
            "LeaseCheckpointPersist",
            False,
            FlagSupport.IGNORED,
            "the checkpoints that LeaseCheckpoint writes are always persisted",
            "experimental-enable-lease-checkpoint-persist",
        ),
        FeatureGate(
            "SetMemberLocalAddr",
            False,
            FlagSupport.UNSUPPORTED,
            "the operating system chooses the local address of peer connections",
            "experimental-set-member-localaddr",
        ),
        FeatureGate(
            "FastLeaseKeepAlive",
            True,
            FlagSupport.IGNORED,
            "keep-alives never wait for the apply queue",
        ),
        FeatureGate(
            "PriorityRequest",
            False,
            FlagSupport.IGNORED,
            "heartbeats and votes always bypass client requests",
        ),
    )
}

GATE_FLAGS: Mapping[str, FeatureGate] = {gate.flag: gate for gate in GATES.values() if gate.flag}
"""The gates that were flags in etcd 3.5, by flag name."""


def gate_flag_table() -> tuple[Flag, ...]:
    """Returns the flag table entries for the legacy flags."""
    return tuple(
        Flag(
            name,
            FlagType.BOOL,
            str(gate.default).lower(),
            f"Legacy form of --feature-gates={gate.name}=….",
            gate.support,
            gate.reason,
        )
        for name, gate in GATE_FLAGS.items()
    )


def parse_gates(parts: Sequence[str]) -> dict[str, bool]:
    """Parses items such as `Name=true` into the state of each gate. Raises BadValueError."""
    states: dict[str, bool] = {}
    for part in parts:
        name, equals, state = part.partition("=")
        gate = GATES.get(name.strip())
        if gate is None:
            suggestions = get_close_matches(name.strip(), GATES, n=1)
            hint = (
                f"; did you mean {suggestions[0]}?"
                if suggestions
                else f"; valid gates are {', '.join(GATES)}"
            )
            raise BadValueError(f"unknown feature gate {name.strip()!r}{hint}")
        if not equals:
            raise BadValueError(f"the feature gate {gate.name} requires =true or =false")
        value = parse_bool(state.strip())
        if gate.support is FlagSupport.UNSUPPORTED and value != gate.default:
            raise BadValueError(f"the feature gate {gate.name} is not supported: {gate.reason}")
        states[gate.name] = value
    return states
