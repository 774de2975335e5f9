"""Runs or replays one simulator seed.

    python -m tests.sim.run --seed 7 --profile long --upto 3000 --log

The safety phase injects all faults that the seed has drawn. Then faults stop and a quorum (the
core) is healed, while the other members' links may stay broken. The core must elect a leader,
converge and serve requests. Finally, all states and histories are compared.
"""

from __future__ import annotations

import argparse
import gc
import sys
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any, Final
from unittest.mock import patch

from tests.linear.history import Operation, WatchRecord
from tests.sim.checks import canary
from tests.sim.checks.history_checks import check_histories
from tests.sim.checks.liveness import LivenessPhase
from tests.sim.checks.logged_errors import LoggedErrorHandler
from tests.sim.checks.observer import Invariant, ViolationError
from tests.sim.checks.registers import Registers
from tests.sim.cluster import Cluster
from tests.sim.disasters import Disasters
from tests.sim.faults import Faults, plan
from tests.sim.invariants import ALL
from tests.sim.networking.client_network import ClientNetwork
from tests.sim.params import PROFILES, Params, draw, overridden
from tests.sim.points import Points
from tests.sim.topologies import Topologies
from tests.sim.workloads.backups import start_backups
from tests.sim.workloads.clients import Clients, Recorder
from tests.sim.workloads.operator import Operator
from tests.sim.workloads.registrants import Registrants
from tests.sim.workloads.registry_readers import start_readers
from tests.sim.workloads.users import Administrator, start_users
from tests.sim.workloads.watchers import Watcher
from tests.sim.workloads.zookeeper_clients import ZooKeeperClients
from tests.sim.world import TICK, World

__all__ = ("SeedOutcome", "Seed", "main", "run_seed")

Mutant = Callable[[], AbstractContextManager[Any]]
"""A factory for a context manager that injects a bug for the duration of a seed."""

_COLLECTED_TICKS: Final = 2_000
"""The interval between garbage collections. Automatic collection is disabled, so that finalizers
run deterministically."""


@dataclass(slots=True)
class SeedOutcome:
    """The result of a seed."""

    seed: int
    profile: str
    violation: ViolationError | None
    ticks: int = 0
    """The simulated duration in ticks."""
    operations: int = 0
    succeeded: int = 0
    events: int = 0
    watch_events: int = 0
    faults: Counter[str] = field(default_factory=Counter)
    points: Counter[str] = field(default_factory=Counter)
    """The number of hits per fault point."""
    trace_sha256: str = ""
    wall_s: float = 0.0
    live: bool = False
    """Whether liveness was required and shown."""
    nodes: int = 0
    decisions: int = 0
    lines: list[str] = field(default_factory=list)

    @property
    def ok(self) -> bool:
        """Whether all invariants held."""
        return self.violation is None

    @property
    def replay(self) -> str:
        """The command that replays the seed."""
        return f"python -m tests.sim.run --seed {self.seed} --profile {self.profile}"

    def __str__(self) -> str:
        verdict = "ok" if self.ok else f"VIOLATED {self.violation}"
        return (
            f"seed {self.seed} {self.profile}: {verdict}; {self.ticks} ticks, "
            f"{self.succeeded} of {self.operations} operations, {self.events} events, "
            f"{sum(self.faults.values())} faults, {self.wall_s:.1f} s, {self.trace_sha256[:16]}"
        )


class Seed:
    """All components of one seed."""

    def __init__(
        self,
        params: Params,
        *,
        skipped: Collection[int] = (),
        keep_log: bool = False,
        invariants: Sequence[type[Invariant]] | None = None,
    ) -> None:
        self.params = params
        self.cluster = Cluster(params, keep_log=keep_log)
        self.world: World = self.cluster.world
        invariant_types = ALL if invariants is None else invariants
        if params.profile == "canary":
            invariant_types = [*invariant_types, canary.Canary]
        self.world.watch([each(self.world) for each in invariant_types])
        self.recorder = Recorder(self.world)
        self.client_network = ClientNetwork(
            self.world, params.client_delay_ns, params.client_loss_rate
        )
        self.clients = Clients(self.cluster, self.client_network, self.recorder)
        rng = self.world.prng.fork("watchers")
        self.watchers = [
            Watcher(self.clients, number, rng.fork(f"{number}"))
            for number in range(params.watchers)
        ]
        self.registrants = Registrants(self.clients)
        self.zookeeper = ZooKeeperClients(self.clients)
        self.administrator = Administrator(self.clients)
        self.watchers += start_users(self.clients, self.administrator)
        self.operator = Operator(self.cluster, self.clients)
        self.decisions = plan(params)
        self.points = Points(self.world)
        self.faults = Faults(
            self.cluster, self.client_network, self.operator, self.points, self.decisions, skipped
        )
        self.registers: Registers | None = None
        self.disasters: Disasters | None = None
        Topologies(self.clients, self.faults)
        if params.disaster:
            self.registers = Registers(self.clients)
            self.disasters = Disasters(
                self.cluster, self.faults, self.operator, self.registers, self.clients
            )
        self.live = False

    @property
    def history(self) -> list[Operation]:
        """All client operations."""
        return self.recorder.operations

    @property
    def watches(self) -> list[WatchRecord]:
        """All watch records."""
        return [record for watcher in self.watchers for record in watcher.records]

    # The reference model numbers its revisions consecutively.
    @patch("kvstore.store.member.data.recovery.new_history_commands", lambda *_: [])
    def run(self, until_tick: int | None = None) -> None:
        """Runs the seed to its end, to `until_tick`, or to the first violation."""
        world, params = self.world, self.params
        self.cluster.launch()
        self.clients.start()
        self.registrants.start()
        self.zookeeper.start()
        start_readers(self.clients)
        start_backups(self.clients)
        if self.registers is not None:
            self.registers.start()
        if params.stop_traffic_early:
            world.at(params.safety_ns * 9 // 10, self.clients.stop)
        last = params.safety_ns if until_tick is None else min(until_tick * TICK, params.safety_ns)
        while world.now_ns < last and world.violation is None:
            world.run(min(last, world.now_ns + _COLLECTED_TICKS * TICK))
            gc.collect(1)
        if world.violation is not None or last < params.safety_ns:
            return
        liveness = LivenessPhase(
            self.cluster,
            self.clients,
            self.registrants,
            self.operator,
            self.faults,
            self.client_network,
        )
        liveness.end_faults()
        world.notify("phase_ended", "safety")
        if world.violation is None:
            self.live = liveness.run()
        if world.violation is None:
            world.notify("phase_ended", "end")
        if world.violation is None:
            ended = self.disasters.ended if self.disasters else None
            check_histories(world, self.history, self.watches, ended)
        if world.violation is None:
            self.zookeeper.check()


def run_seed(
    seed: int,
    profile: str = "long",
    *,
    until_tick: int | None = None,
    mutant: Mutant | None = None,
    keep_log: bool = False,
    skipped: Collection[int] = (),
    change: Callable[[Params], None] | None = None,
    invariants: Sequence[type[Invariant]] | None = None,
) -> SeedOutcome:
    """Runs one seed without the `skipped` faults. `change` may modify the parameters."""
    began = time.perf_counter()
    params = draw(seed, profile)
    if change is not None:
        change(params)
    collecting = gc.isenabled()
    gc.disable()
    hooks = sys.get_asyncgen_hooks()
    # Do not finalize the async generators of dead processes, because they must not run again.
    sys.set_asyncgen_hooks(finalizer=lambda _: None)
    try:
        broken = nullcontext() if mutant is None else mutant()
        with overridden(params), broken, LoggedErrorHandler() as logged_errors:
            simulation = Seed(params, skipped=skipped, keep_log=keep_log, invariants=invariants)
            logged_errors.world = simulation.world
            with simulation.points:
                simulation.run(until_tick)
            logged_errors.world = None
            # Closing a dead process's tasks runs their cleanup, which the invariants must not see.
            outcome = _outcome(simulation, time.perf_counter() - began)
            simulation.cluster.dispose()
            gc.collect(1)
    finally:
        sys.set_asyncgen_hooks(*hooks)
        if collecting:
            gc.enable()
    return outcome


def _outcome(simulation: Seed, wall_s: float) -> SeedOutcome:
    world = simulation.world
    faults = Counter(world.fired)
    for process in world.processes.values():
        faults.update({f"disk: {kind}": n for kind, n in process.disk.fired.items()})
    return SeedOutcome(
        simulation.params.seed,
        simulation.params.profile,
        world.violation,
        world.tick,
        len(simulation.history),
        simulation.recorder.succeeded,
        world.events,
        sum(len(response.events) for record in simulation.watches for response in record.responses),
        faults,
        simulation.points.passed,
        world.trace_sha256(),
        wall_s,
        simulation.live,
        simulation.params.nodes,
        len(simulation.decisions),
        list(world.lines or ()),
    )


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs the command. Returns 1 on a violation."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim.run", description=__doc__)
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--profile", choices=sorted(PROFILES), default="long")
    parser.add_argument("--upto", type=int, metavar="TICK", help="stop after this many ticks")
    parser.add_argument("--skip", default="", help="comma-separated numbers of faults to skip")
    parser.add_argument("--set", action="append", default=[], metavar="NAME=NUMBER", dest="changes",
                        help="override a drawn parameter")  # fmt: skip
    parser.add_argument("--rate", action="append", default=[], metavar="KIND=NUMBER", dest="rates",
                        help="inject only these fault kinds, at this rate per 10 s")  # fmt: skip
    parser.add_argument("--log", action="store_true", help="print the trace, one event per line")
    parser.add_argument("--faults", action="store_true", help="print the count of each fault kind")
    options = parser.parse_args(arguments)
    skipped = {int(number) for number in options.skip.split(",") if number}

    def change(params: Params) -> None:
        for text in options.changes:
            name, _, number = text.partition("=")
            setattr(params, name, int(number))
        if options.rates:
            params.rates = {
                kind: float(number) for kind, _, number in (o.partition("=") for o in options.rates)
            }

    outcome = run_seed(
        options.seed,
        options.profile,
        until_tick=options.upto,
        keep_log=options.log,
        skipped=skipped,
        change=change,
    )
    for line in outcome.lines:
        print(line)
    if options.faults:
        for kind, count in sorted(outcome.faults.items()):
            print(f"{count:8} {kind}")
    print(outcome)
    print(f"trace {outcome.trace_sha256}")
    return 0 if outcome.ok else 1


if __name__ == "__main__":
    raise SystemExit(main())
